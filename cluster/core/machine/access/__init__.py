"""The replicated tables of tokens, roles and quotas, and the checks that apply makes."""
