"""Make steps of an agent's calls, so that a replay gets their recorded results.

pydantic-ai makes each call in a new task, and two tasks cannot share the name of a step. So each
name includes the call's place in the conversation.
"""

import asyncio
from dataclasses import dataclass
from typing import Any

from pydantic_ai import (
    ModelMessage,
    ModelResponse,
    ModelRetry,
    ModelSettings,
    PartDeltaEvent,
    PartStartEvent,
    RunContext,
    TextPart,
    TextPartDelta,
    ToolCallPart,
)
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.models import Model, ModelRequestParameters
from pydantic_ai.models.wrapper import WrapperModel

from tremula import Run, current_step


class ModelSteps(WrapperModel):
    """Runs each request as a step, whose tokens go to the run's followers."""

    def __init__(self, run: Run, model: Model | str, token_pause_s: float = 0) -> None:
        super().__init__(model)
        self._run = run
        self._token_pause_s = token_pause_s

    async def request(
        self,
        messages: list[ModelMessage],
        settings: ModelSettings | None,
        parameters: ModelRequestParameters,
    ) -> ModelResponse:
        async def ask() -> Any:
            output = current_step().output
            async with self.wrapped.request_stream(messages, settings, parameters) as stream:
                async for event in stream:
                    match event:
                        case PartStartEvent(part=TextPart(content=text)):
                            output.write(text)
                        case PartDeltaEvent(delta=TextPartDelta(content_delta=text)):
                            output.write(text)
                    await asyncio.sleep(self._token_pause_s)
            return ModelMessagesTypeAdapter.dump_python([stream.get()], mode="json")

        recorded = await self._run.step(f"model {len(messages)}", ask)
        (response,) = ModelMessagesTypeAdapter.validate_python(recorded)
        assert isinstance(response, ModelResponse)
        return response


@dataclass
class ToolSteps(AbstractCapability[Any]):
    """Runs each call of a tool as a step. Tools must return JSON values."""

    run: Run

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any, handler: Any
    ) -> Any:
        name = f"{call.tool_name} {len(ctx.messages)} {call.tool_call_id}"
        return await self.run.step(name, handler, args, raises=ModelRetry)
