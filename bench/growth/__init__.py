"""Measures how a broker's costs grow with its number of objects, and whether deleted objects leave memory behind."""
