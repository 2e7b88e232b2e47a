"""Consumer groups, their members, and the deliveries that members settle."""
