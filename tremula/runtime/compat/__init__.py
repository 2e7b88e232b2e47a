"""The guesses and patches of release 0.6, for projects that do not declare how their code runs.

They get bug fixes, but no new cases (docs/adr/0095). Import them only inside functions, after
checking for a declaration: a project with `runtime = "declared"` never imports this package.
docs/reference/guessed-runtime.md describes their behaviour.
"""
