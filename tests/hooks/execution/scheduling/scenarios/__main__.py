"""Print the transcript. Run this from the repository's root, or from a copy in a release's."""

import logging

from tests.hooks.execution.scheduling.scenarios.run import format_results, run
from tests.hooks.execution.scheduling.scenarios.table import SCENARIOS

logging.disable(logging.CRITICAL)
print(f"{'':<14}{'served':>11}{'attempts':>10}{'median s':>10}{'longest s':>10}")
for scenario in SCENARIOS:
    print(f"\n{scenario.name}\n{format_results(scenario, run(scenario))}", flush=True)
