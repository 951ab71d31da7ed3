"""The checks of ``shoal doctor``, each with a suggested fix.

Gathering facts (`Machine.here` and the like) is separate from the checks, which take the facts as arguments, so every
check can be tested with synthetic inputs.
"""

from shoal.analysis.doctor.addresses import check_addresses
from shoal.analysis.doctor.clock import check_clock
from shoal.analysis.doctor.devices import check_devices
from shoal.analysis.doctor.endpoint import Endpoint, parse_endpoint
from shoal.analysis.doctor.finding import Finding
from shoal.analysis.doctor.fit import check_job, workers_here
from shoal.analysis.doctor.launchers import check_launcher
from shoal.analysis.doctor.listener import serve
from shoal.analysis.doctor.path import check_path
from shoal.analysis.doctor.ports import check_ports
from shoal.analysis.doctor.system import check_system

__all__ = [
    "Endpoint",
    "Finding",
    "check_addresses",
    "check_clock",
    "check_devices",
    "check_job",
    "check_launcher",
    "check_path",
    "check_ports",
    "check_system",
    "parse_endpoint",
    "serve",
    "workers_here",
]
