"""Tests of the Helm chart and its rendered manifests.

manifests   rendered manifests, against the program's own commands and options
__main__    the chart through Helm itself: `make chart`
"""
