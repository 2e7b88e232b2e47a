"""The live output of jobs and steps, and the following of a job (docs/adr/0118-live-output.md)."""
