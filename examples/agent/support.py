"""A support agent. Each conversation is a run, and each call of the model or a tool is a step."""

import os
from dataclasses import dataclass
from itertools import count

from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults
from pydantic_ai.models.test import TestModel
from steps import ModelSteps, ToolSteps

from tremula import Run, current_step, workflow

MODEL = os.environ.get("AGENT_MODEL")
# The test model calls each tool once, and then gives this answer, slowly enough to interrupt it.
TEST_ANSWER = " ".join(f"This is sentence {n} of 12, and it takes its time." for n in range(1, 13))
TOKEN_PAUSE_S = 0 if MODEL else 0.1

agent = Agent(
    MODEL or TestModel(custom_output_text=TEST_ANSWER),
    instructions="You help the customers of a tea shop with their orders.",
    output_type=[str, DeferredToolRequests],
)


@agent.tool_plain
async def find_order(order_id: int) -> str:
    """Look up the contents and the state of an order."""
    is_refunded = await current_step().async_store.get(f"refunds/{order_id}", int)
    return f"one teapot, {'refunded' if is_refunded else 'delivered'}"


@agent.tool_plain(requires_approval=True)
async def refund(order_id: int) -> str:
    """Pay an order back."""
    # This commits with the step, so exactly once. Give a bank `current_step().idempotency_key`.
    current_step().async_store.increment(f"refunds/{order_id}")
    return "refunded"


@dataclass
class Approval:
    """The status of a run that waits for a decision."""

    number: int
    call: str


@workflow("support", loop="asyncio")
async def answer(run: Run, question: str) -> str:
    """Run the agent, and continue it after each round of approvals."""
    assert agent.model is not None
    model, tools = ModelSteps(run, agent.model, TOKEN_PAUSE_S), [ToolSteps(run)]
    numbers = count(1)
    result = await agent.run(question, model=model, capabilities=tools)
    while isinstance(result.output, DeferredToolRequests):
        decisions = DeferredToolResults()
        for call in result.output.approvals:
            # Each call has its own signal, so that a second click cannot approve the next one.
            number = next(numbers)
            run.set_status(Approval(number, f"{call.tool_name} {call.args_as_json_str()}"))
            decision = await run.wait_for_signal(f"approval-{number}", timeout="1d")
            decisions.approvals[call.tool_call_id] = bool(decision and decision.content(bool))
        run.set_status(None)
        result = await agent.run(
            message_history=result.all_messages(),
            deferred_tool_results=decisions,
            model=model,
            capabilities=tools,
        )
    return result.output
