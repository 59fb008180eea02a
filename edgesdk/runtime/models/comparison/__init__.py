"""Holds the rules and the stored verdicts for comparing an accelerator with the CPU."""
