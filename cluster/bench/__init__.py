"""`cluster bench`: benchmark a running cluster through the regular client."""
