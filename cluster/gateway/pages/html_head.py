"""The start of the pages that the gateway renders: the API reference and the manual."""

from html import escape


def html_head(title: str, at: str) -> str:
    """Return everything before `<body>`. `at` is the relative URL of the dashboard."""
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{escape(title)} · Tremula</title>
<link rel="icon" href="{at}icon.svg" type="image/svg+xml">
<link rel="stylesheet" href="{at}style.css">
<link rel="stylesheet" href="{at}reference.css">
<script src="{at}theme.js"></script>
</head>"""
