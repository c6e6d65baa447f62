"""Take away each thing that everything.conf names, and watch the status of a real daemon."""
