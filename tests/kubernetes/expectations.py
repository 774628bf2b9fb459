"""Checks that commands fail when they should."""

from release import Failure, require, run


def must_fail(reason: str, *command: str) -> str:
    """Returns the error, which includes the command's output."""
    try:
        run(*command)
    except Failure as failure:
        require(reason in str(failure), f"the error does not contain {reason!r}: {failure}")
        return str(failure)
    raise Failure(f"{command} succeeded, but should have failed with {reason!r}")
