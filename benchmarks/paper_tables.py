"""Prints tables 6, 9, 11 and 13 of the CAM2 paper beside this planner's results and optima.

usage: python benchmarks/paper_tables.py
"""

import time

from edgesdk.cli.plan_output import show_paper
from edgesdk.planner.cam2 import builtin_scenarios
from edgesdk.planner.paper_tables import paper_document

if __name__ == "__main__":
    show_paper(paper_document(builtin_scenarios(), clock=time.monotonic))
