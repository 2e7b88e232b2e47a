"""Commands that control who may do what: tokens, roles, certificates and veto rules."""
