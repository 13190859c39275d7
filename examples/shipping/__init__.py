"""One entity per ship, and one causally ordered log of the fleet. Start reading in rules.py."""
