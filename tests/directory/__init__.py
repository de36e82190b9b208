"""The rules of decision 0039, each tried through every entrance and under every outage, in a simulated cluster.

A test lists the entrances that break its rule today, and fails if there are others, or fewer. Those lists only shrink.
"""
