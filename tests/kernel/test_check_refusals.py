"""Each network check against each way to refuse it, on the test kernel."""

from lab.check_refusals import *  # noqa: F403
