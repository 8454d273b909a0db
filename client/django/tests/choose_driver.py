"""Chooses the driver. Each test program imports this module first. DRIVER is psycopg or psycopg2."""

import os
import sys

if os.environ["DRIVER"] == "psycopg2":
    sys.modules["psycopg"] = None

# A busy machine must not make the calls of a test time out.
PATIENT = {"TIME_LIMIT": 120}
