from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from millrace.v1 import note_pb2 as _note_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WorkerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORKER_STATE_UNSPECIFIED: _ClassVar[WorkerState]
    WORKER_STATE_READY: _ClassVar[WorkerState]
    WORKER_STATE_CORDONED: _ClassVar[WorkerState]
    WORKER_STATE_DRAINING: _ClassVar[WorkerState]
    WORKER_STATE_DISK_PRESSURE: _ClassVar[WorkerState]
    WORKER_STATE_SUSPECTED: _ClassVar[WorkerState]
    WORKER_STATE_DISCONNECTED: _ClassVar[WorkerState]
    WORKER_STATE_UNATTACHED: _ClassVar[WorkerState]
    WORKER_STATE_DEAD: _ClassVar[WorkerState]

class SessionState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SESSION_STATE_UNSPECIFIED: _ClassVar[SessionState]
    SESSION_STATE_ALIVE: _ClassVar[SessionState]
    SESSION_STATE_SILENT: _ClassVar[SessionState]
    SESSION_STATE_BROKEN: _ClassVar[SessionState]

class GossipState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GOSSIP_STATE_UNSPECIFIED: _ClassVar[GossipState]
    GOSSIP_STATE_ALIVE: _ClassVar[GossipState]
    GOSSIP_STATE_SUSPECT: _ClassVar[GossipState]
    GOSSIP_STATE_DEAD: _ClassVar[GossipState]
    GOSSIP_STATE_LEFT: _ClassVar[GossipState]
WORKER_STATE_UNSPECIFIED: WorkerState
WORKER_STATE_READY: WorkerState
WORKER_STATE_CORDONED: WorkerState
WORKER_STATE_DRAINING: WorkerState
WORKER_STATE_DISK_PRESSURE: WorkerState
WORKER_STATE_SUSPECTED: WorkerState
WORKER_STATE_DISCONNECTED: WorkerState
WORKER_STATE_UNATTACHED: WorkerState
WORKER_STATE_DEAD: WorkerState
SESSION_STATE_UNSPECIFIED: SessionState
SESSION_STATE_ALIVE: SessionState
SESSION_STATE_SILENT: SessionState
SESSION_STATE_BROKEN: SessionState
GOSSIP_STATE_UNSPECIFIED: GossipState
GOSSIP_STATE_ALIVE: GossipState
GOSSIP_STATE_SUSPECT: GossipState
GOSSIP_STATE_DEAD: GossipState
GOSSIP_STATE_LEFT: GossipState

class Worker(_message.Message):
    __slots__ = ("name", "state", "reason", "session_state", "gossip_state", "slots", "running", "waiting", "memory_bytes", "labels", "zone", "version", "processors", "data_roots", "incarnation", "attached", "heard", "done", "failed", "crashes", "gpus", "until", "used_cores", "used_memory_bytes", "host", "address", "died", "excluded_jobs", "sandbox", "data_root_ids")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class DataRootIdsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SESSION_STATE_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_STATE_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROCESSORS_FIELD_NUMBER: _ClassVar[int]
    DATA_ROOTS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ATTACHED_FIELD_NUMBER: _ClassVar[int]
    HEARD_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    CRASHES_FIELD_NUMBER: _ClassVar[int]
    GPUS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    USED_CORES_FIELD_NUMBER: _ClassVar[int]
    USED_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DIED_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_JOBS_FIELD_NUMBER: _ClassVar[int]
    SANDBOX_FIELD_NUMBER: _ClassVar[int]
    DATA_ROOT_IDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    state: WorkerState
    reason: str
    session_state: SessionState
    gossip_state: GossipState
    slots: int
    running: int
    waiting: int
    memory_bytes: int
    labels: _containers.ScalarMap[str, str]
    zone: str
    version: str
    processors: _containers.RepeatedScalarFieldContainer[str]
    data_roots: _containers.RepeatedScalarFieldContainer[str]
    incarnation: int
    attached: _timestamp_pb2.Timestamp
    heard: _timestamp_pb2.Timestamp
    done: int
    failed: int
    crashes: int
    gpus: int
    until: _timestamp_pb2.Timestamp
    used_cores: float
    used_memory_bytes: int
    host: str
    address: str
    died: _timestamp_pb2.Timestamp
    excluded_jobs: int
    sandbox: str
    data_root_ids: _containers.ScalarMap[str, str]
    def __init__(self, name: _Optional[str] = ..., state: _Optional[_Union[WorkerState, str]] = ..., reason: _Optional[str] = ..., session_state: _Optional[_Union[SessionState, str]] = ..., gossip_state: _Optional[_Union[GossipState, str]] = ..., slots: _Optional[int] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., labels: _Optional[_Mapping[str, str]] = ..., zone: _Optional[str] = ..., version: _Optional[str] = ..., processors: _Optional[_Iterable[str]] = ..., data_roots: _Optional[_Iterable[str]] = ..., incarnation: _Optional[int] = ..., attached: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., heard: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., done: _Optional[int] = ..., failed: _Optional[int] = ..., crashes: _Optional[int] = ..., gpus: _Optional[int] = ..., until: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., used_cores: _Optional[float] = ..., used_memory_bytes: _Optional[int] = ..., host: _Optional[str] = ..., address: _Optional[str] = ..., died: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., excluded_jobs: _Optional[int] = ..., sandbox: _Optional[str] = ..., data_root_ids: _Optional[_Mapping[str, str]] = ...) -> None: ...

class WorkerKind(_message.Message):
    __slots__ = ("labels", "slots", "gpus")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    LABELS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    GPUS_FIELD_NUMBER: _ClassVar[int]
    labels: _containers.ScalarMap[str, str]
    slots: int
    gpus: int
    def __init__(self, labels: _Optional[_Mapping[str, str]] = ..., slots: _Optional[int] = ..., gpus: _Optional[int] = ...) -> None: ...

class Pool(_message.Message):
    __slots__ = ("name", "launcher", "kind", "min", "max", "pending", "reason", "attached", "wanted", "usable_hosts", "bad_hosts", "failing", "capacity", "memory_capacity", "requested")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LAUNCHER_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    MIN_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ATTACHED_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    USABLE_HOSTS_FIELD_NUMBER: _ClassVar[int]
    BAD_HOSTS_FIELD_NUMBER: _ClassVar[int]
    FAILING_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    MEMORY_CAPACITY_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    name: str
    launcher: str
    kind: WorkerKind
    min: int
    max: int
    pending: int
    reason: str
    attached: int
    wanted: int
    usable_hosts: _containers.RepeatedScalarFieldContainer[str]
    bad_hosts: _containers.RepeatedCompositeFieldContainer[BadHost]
    failing: bool
    capacity: int
    memory_capacity: int
    requested: PoolRange
    def __init__(self, name: _Optional[str] = ..., launcher: _Optional[str] = ..., kind: _Optional[_Union[WorkerKind, _Mapping]] = ..., min: _Optional[int] = ..., max: _Optional[int] = ..., pending: _Optional[int] = ..., reason: _Optional[str] = ..., attached: _Optional[int] = ..., wanted: _Optional[int] = ..., usable_hosts: _Optional[_Iterable[str]] = ..., bad_hosts: _Optional[_Iterable[_Union[BadHost, _Mapping]]] = ..., failing: bool = ..., capacity: _Optional[int] = ..., memory_capacity: _Optional[int] = ..., requested: _Optional[_Union[PoolRange, _Mapping]] = ...) -> None: ...

class PoolRange(_message.Message):
    __slots__ = ("min", "max")
    MIN_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    min: int
    max: int
    def __init__(self, min: _Optional[int] = ..., max: _Optional[int] = ...) -> None: ...

class BadHost(_message.Message):
    __slots__ = ("host", "reason")
    HOST_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    host: str
    reason: str
    def __init__(self, host: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class ReportPoolRequest(_message.Message):
    __slots__ = ("pool", "ends")
    POOL_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    pool: Pool
    ends: bool
    def __init__(self, pool: _Optional[_Union[Pool, _Mapping]] = ..., ends: bool = ...) -> None: ...

class ReportPoolResponse(_message.Message):
    __slots__ = ("wanted", "workers", "bad_hosts", "worker_to_replace", "requested", "excess_workers")
    WANTED_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    BAD_HOSTS_FIELD_NUMBER: _ClassVar[int]
    WORKER_TO_REPLACE_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    EXCESS_WORKERS_FIELD_NUMBER: _ClassVar[int]
    wanted: int
    workers: _containers.RepeatedScalarFieldContainer[str]
    bad_hosts: _containers.RepeatedScalarFieldContainer[str]
    worker_to_replace: str
    requested: PoolRange
    excess_workers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, wanted: _Optional[int] = ..., workers: _Optional[_Iterable[str]] = ..., bad_hosts: _Optional[_Iterable[str]] = ..., worker_to_replace: _Optional[str] = ..., requested: _Optional[_Union[PoolRange, _Mapping]] = ..., excess_workers: _Optional[_Iterable[str]] = ...) -> None: ...

class ScalePoolRequest(_message.Message):
    __slots__ = ("pool", "min", "max")
    POOL_FIELD_NUMBER: _ClassVar[int]
    MIN_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    pool: str
    min: int
    max: int
    def __init__(self, pool: _Optional[str] = ..., min: _Optional[int] = ..., max: _Optional[int] = ...) -> None: ...

class ScalePoolResponse(_message.Message):
    __slots__ = ("pool",)
    POOL_FIELD_NUMBER: _ClassVar[int]
    pool: Pool
    def __init__(self, pool: _Optional[_Union[Pool, _Mapping]] = ...) -> None: ...

class ListWorkersRequest(_message.Message):
    __slots__ = ("allow_stale", "kind")
    ALLOW_STALE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    allow_stale: bool
    kind: WorkerKind
    def __init__(self, allow_stale: bool = ..., kind: _Optional[_Union[WorkerKind, _Mapping]] = ...) -> None: ...

class ListWorkersResponse(_message.Message):
    __slots__ = ("workers", "wanted_slots", "wanted_workers", "pools", "cordons", "notes")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    WANTED_SLOTS_FIELD_NUMBER: _ClassVar[int]
    WANTED_WORKERS_FIELD_NUMBER: _ClassVar[int]
    POOLS_FIELD_NUMBER: _ClassVar[int]
    CORDONS_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[Worker]
    wanted_slots: int
    wanted_workers: int
    pools: _containers.RepeatedCompositeFieldContainer[Pool]
    cordons: _containers.RepeatedCompositeFieldContainer[WorkerSelector]
    notes: _containers.RepeatedCompositeFieldContainer[_note_pb2.Note]
    def __init__(self, workers: _Optional[_Iterable[_Union[Worker, _Mapping]]] = ..., wanted_slots: _Optional[int] = ..., wanted_workers: _Optional[int] = ..., pools: _Optional[_Iterable[_Union[Pool, _Mapping]]] = ..., cordons: _Optional[_Iterable[_Union[WorkerSelector, _Mapping]]] = ..., notes: _Optional[_Iterable[_Union[_note_pb2.Note, _Mapping]]] = ...) -> None: ...

class WorkerSelector(_message.Message):
    __slots__ = ("names", "labels")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAMES_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    labels: _containers.ScalarMap[str, str]
    def __init__(self, names: _Optional[_Iterable[str]] = ..., labels: _Optional[_Mapping[str, str]] = ...) -> None: ...

class DrainWorkersRequest(_message.Message):
    __slots__ = ("workers", "within")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    WITHIN_FIELD_NUMBER: _ClassVar[int]
    workers: WorkerSelector
    within: _duration_pb2.Duration
    def __init__(self, workers: _Optional[_Union[WorkerSelector, _Mapping]] = ..., within: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class DrainWorkersResponse(_message.Message):
    __slots__ = ("workers",)
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[Worker]
    def __init__(self, workers: _Optional[_Iterable[_Union[Worker, _Mapping]]] = ...) -> None: ...

class CordonWorkersRequest(_message.Message):
    __slots__ = ("workers",)
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    workers: WorkerSelector
    def __init__(self, workers: _Optional[_Union[WorkerSelector, _Mapping]] = ...) -> None: ...

class CordonWorkersResponse(_message.Message):
    __slots__ = ("workers",)
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[Worker]
    def __init__(self, workers: _Optional[_Iterable[_Union[Worker, _Mapping]]] = ...) -> None: ...

class UncordonWorkersRequest(_message.Message):
    __slots__ = ("workers",)
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    workers: WorkerSelector
    def __init__(self, workers: _Optional[_Union[WorkerSelector, _Mapping]] = ...) -> None: ...

class UncordonWorkersResponse(_message.Message):
    __slots__ = ("workers",)
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[Worker]
    def __init__(self, workers: _Optional[_Iterable[_Union[Worker, _Mapping]]] = ...) -> None: ...

class DrainCoordinatorRequest(_message.Message):
    __slots__ = ("address", "term")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    address: str
    term: int
    def __init__(self, address: _Optional[str] = ..., term: _Optional[int] = ...) -> None: ...

class DrainCoordinatorResponse(_message.Message):
    __slots__ = ("ends", "next")
    ENDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    ends: str
    next: str
    def __init__(self, ends: _Optional[str] = ..., next: _Optional[str] = ...) -> None: ...

class DescribeCoordinatorRequest(_message.Message):
    __slots__ = ("leader",)
    LEADER_FIELD_NUMBER: _ClassVar[int]
    leader: bool
    def __init__(self, leader: bool = ...) -> None: ...

class DescribeCoordinatorResponse(_message.Message):
    __slots__ = ("is_leader", "term", "reason", "version", "address", "log", "entry")
    IS_LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LOG_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    is_leader: bool
    term: int
    reason: str
    version: str
    address: str
    log: str
    entry: int
    def __init__(self, is_leader: bool = ..., term: _Optional[int] = ..., reason: _Optional[str] = ..., version: _Optional[str] = ..., address: _Optional[str] = ..., log: _Optional[str] = ..., entry: _Optional[int] = ...) -> None: ...

class BanRequest(_message.Message):
    __slots__ = ("name", "lift")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIFT_FIELD_NUMBER: _ClassVar[int]
    name: str
    lift: bool
    def __init__(self, name: _Optional[str] = ..., lift: bool = ...) -> None: ...

class BanResponse(_message.Message):
    __slots__ = ("closed",)
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    closed: int
    def __init__(self, closed: _Optional[int] = ...) -> None: ...

class ListBansRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListBansResponse(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...
