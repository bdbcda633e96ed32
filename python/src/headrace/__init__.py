"""Runs a query, a function or a model over all of your data, on this machine or on many."""

from ._errors import BadInput, JobError, Run
from ._options import Options

__all__ = ["BadInput", "JobError", "Options", "Run"]
