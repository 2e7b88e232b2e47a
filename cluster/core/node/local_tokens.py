"""The tokens that only this node accepts."""

from functools import partial
from random import Random

from cluster.core.access import operator_token
from cluster.core.machine.access import secrets
from cluster.core.server.admission import Admission
from cluster.core.storage.datadir import DataDir


def trust_local_tokens(
    admission: Admission, hooks_token: str, directory: DataDir, random: Random
) -> None:
    """Trust this node's handlers, and the operator token in its data directory.

    Anyone who can read that directory can read the data anyway, and the token prevents a lockout.
    """
    admission.trust(hooks_token, of_hooks=True)
    generate = partial(secrets.generate_token, random.randbytes)
    operator = operator_token.ensure(directory.path, generate)
    admission.trust(operator, f"operator@{directory.identity.node}")
