"""The gRPC stubs of the protocol millrace.v1. `make generate` writes the modules of this package.

They need the extra `pymillrace[grpc]`, so the rest of the package imports them only for `call`.
"""

import os as _os
import sys as _sys


def _folders() -> list[str]:
    """Returns the folders millrace/v1 in the order of `sys.path`, and always this one.

    Python looks for millrace.v1 only inside the package millrace, which would hide a user's own stubs.
    """
    folders = [_os.path.join(entry, "millrace", "v1") for entry in _sys.path if isinstance(entry, str)]
    found = [*filter(_os.path.isdir, folders), *__path__]
    return list(dict.fromkeys(map(_os.path.realpath, found)))


__path__ = _folders()

# A user's own stubs may be for another library than grpcio, so they are imported only by name.
if len(__path__) == 1:
    try:
        from . import events_pb2 as events_pb2
        from . import fleet_service_pb2 as fleet_service_pb2
        from . import fleet_service_pb2_grpc as fleet_service_pb2_grpc
        from . import identity_service_pb2 as identity_service_pb2
        from . import identity_service_pb2_grpc as identity_service_pb2_grpc
        from . import inspect_service_pb2 as inspect_service_pb2
        from . import inspect_service_pb2_grpc as inspect_service_pb2_grpc
        from . import job_pb2 as job_pb2
        from . import job_service_pb2 as job_service_pb2
        from . import job_service_pb2_grpc as job_service_pb2_grpc
        from . import note_pb2 as note_pb2
        from . import options_pb2 as options_pb2
        from . import status_pb2 as status_pb2
    except ImportError as error:
        raise ImportError(
            f"millrace.v1 needs grpcio and protobuf ({error}): pip install 'pymillrace[grpc]'"
        ) from error
