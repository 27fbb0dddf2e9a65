"""The checks behind `clustercli doctor`."""
