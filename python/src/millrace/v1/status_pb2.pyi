from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from millrace.v1 import note_pb2 as _note_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OutcomeClass(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OUTCOME_CLASS_UNSPECIFIED: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_DONE: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_DONE_WITH_SKIPS: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_RETRYABLE: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_FATAL: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_KILLED_MEMORY: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_KILLED_TIME: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_KILLED_SIGNAL: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_INPUT_MISSING: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_RETURNED: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_CANCELLED: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_DISK_FULL: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_INELIGIBLE: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_BAD_DATA: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_EXPIRED: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_CRASHED: _ClassVar[OutcomeClass]
    OUTCOME_CLASS_UNAVAILABLE: _ClassVar[OutcomeClass]

class ItemState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ITEM_STATE_UNSPECIFIED: _ClassVar[ItemState]
    ITEM_STATE_FAILED: _ClassVar[ItemState]
    ITEM_STATE_RUNNING: _ClassVar[ItemState]
    ITEM_STATE_UNFINISHED: _ClassVar[ItemState]
    ITEM_STATE_RETRIED: _ClassVar[ItemState]
    ITEM_STATE_DONE: _ClassVar[ItemState]

class LeaseKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEASE_KIND_UNSPECIFIED: _ClassVar[LeaseKind]
    LEASE_KIND_PLAN: _ClassVar[LeaseKind]
    LEASE_KIND_PROCESS: _ClassVar[LeaseKind]
    LEASE_KIND_MERGE: _ClassVar[LeaseKind]
    LEASE_KIND_BISECT: _ClassVar[LeaseKind]
    LEASE_KIND_DEAD_LETTER: _ClassVar[LeaseKind]
    LEASE_KIND_EXECUTE: _ClassVar[LeaseKind]

class SlotChangeReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SLOT_CHANGE_REASON_UNSPECIFIED: _ClassVar[SlotChangeReason]
    SLOT_CHANGE_REASON_INPUT_RATE: _ClassVar[SlotChangeReason]
    SLOT_CHANGE_REASON_BACKLOG: _ClassVar[SlotChangeReason]
    SLOT_CHANGE_REASON_NO_SPEEDUP: _ClassVar[SlotChangeReason]
    SLOT_CHANGE_REASON_SPARE: _ClassVar[SlotChangeReason]

class StreamLimit(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STREAM_LIMIT_UNSPECIFIED: _ClassVar[StreamLimit]
    STREAM_LIMIT_SOURCE: _ClassVar[StreamLimit]
    STREAM_LIMIT_STEPS: _ClassVar[StreamLimit]
    STREAM_LIMIT_DRIVER: _ClassVar[StreamLimit]
    STREAM_LIMIT_SINK: _ClassVar[StreamLimit]
OUTCOME_CLASS_UNSPECIFIED: OutcomeClass
OUTCOME_CLASS_DONE: OutcomeClass
OUTCOME_CLASS_DONE_WITH_SKIPS: OutcomeClass
OUTCOME_CLASS_RETRYABLE: OutcomeClass
OUTCOME_CLASS_FATAL: OutcomeClass
OUTCOME_CLASS_KILLED_MEMORY: OutcomeClass
OUTCOME_CLASS_KILLED_TIME: OutcomeClass
OUTCOME_CLASS_KILLED_SIGNAL: OutcomeClass
OUTCOME_CLASS_INPUT_MISSING: OutcomeClass
OUTCOME_CLASS_RETURNED: OutcomeClass
OUTCOME_CLASS_CANCELLED: OutcomeClass
OUTCOME_CLASS_DISK_FULL: OutcomeClass
OUTCOME_CLASS_INELIGIBLE: OutcomeClass
OUTCOME_CLASS_BAD_DATA: OutcomeClass
OUTCOME_CLASS_EXPIRED: OutcomeClass
OUTCOME_CLASS_CRASHED: OutcomeClass
OUTCOME_CLASS_UNAVAILABLE: OutcomeClass
ITEM_STATE_UNSPECIFIED: ItemState
ITEM_STATE_FAILED: ItemState
ITEM_STATE_RUNNING: ItemState
ITEM_STATE_UNFINISHED: ItemState
ITEM_STATE_RETRIED: ItemState
ITEM_STATE_DONE: ItemState
LEASE_KIND_UNSPECIFIED: LeaseKind
LEASE_KIND_PLAN: LeaseKind
LEASE_KIND_PROCESS: LeaseKind
LEASE_KIND_MERGE: LeaseKind
LEASE_KIND_BISECT: LeaseKind
LEASE_KIND_DEAD_LETTER: LeaseKind
LEASE_KIND_EXECUTE: LeaseKind
SLOT_CHANGE_REASON_UNSPECIFIED: SlotChangeReason
SLOT_CHANGE_REASON_INPUT_RATE: SlotChangeReason
SLOT_CHANGE_REASON_BACKLOG: SlotChangeReason
SLOT_CHANGE_REASON_NO_SPEEDUP: SlotChangeReason
SLOT_CHANGE_REASON_SPARE: SlotChangeReason
STREAM_LIMIT_UNSPECIFIED: StreamLimit
STREAM_LIMIT_SOURCE: StreamLimit
STREAM_LIMIT_STEPS: StreamLimit
STREAM_LIMIT_DRIVER: StreamLimit
STREAM_LIMIT_SINK: StreamLimit

class Counters(_message.Message):
    __slots__ = ("records_in", "bytes_in", "records_out", "bytes_out", "records_skipped", "custom", "records_repeated", "files_out", "notes")
    class CustomEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    RECORDS_IN_FIELD_NUMBER: _ClassVar[int]
    BYTES_IN_FIELD_NUMBER: _ClassVar[int]
    RECORDS_OUT_FIELD_NUMBER: _ClassVar[int]
    BYTES_OUT_FIELD_NUMBER: _ClassVar[int]
    RECORDS_SKIPPED_FIELD_NUMBER: _ClassVar[int]
    CUSTOM_FIELD_NUMBER: _ClassVar[int]
    RECORDS_REPEATED_FIELD_NUMBER: _ClassVar[int]
    FILES_OUT_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    records_in: int
    bytes_in: int
    records_out: int
    bytes_out: int
    records_skipped: int
    custom: _containers.ScalarMap[str, int]
    records_repeated: int
    files_out: int
    notes: _containers.RepeatedCompositeFieldContainer[_note_pb2.Note]
    def __init__(self, records_in: _Optional[int] = ..., bytes_in: _Optional[int] = ..., records_out: _Optional[int] = ..., bytes_out: _Optional[int] = ..., records_skipped: _Optional[int] = ..., custom: _Optional[_Mapping[str, int]] = ..., records_repeated: _Optional[int] = ..., files_out: _Optional[int] = ..., notes: _Optional[_Iterable[_Union[_note_pb2.Note, _Mapping]]] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("message", "exit_status", "signal", "detail", "bad_records", "widenings", "after_source", "call", "notes", "input", "failed_invocation", "output")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    EXIT_STATUS_FIELD_NUMBER: _ClassVar[int]
    SIGNAL_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    BAD_RECORDS_FIELD_NUMBER: _ClassVar[int]
    WIDENINGS_FIELD_NUMBER: _ClassVar[int]
    AFTER_SOURCE_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    FAILED_INVOCATION_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    message: str
    exit_status: int
    signal: str
    detail: str
    bad_records: _containers.RepeatedCompositeFieldContainer[BadRecord]
    widenings: _containers.RepeatedCompositeFieldContainer[Widening]
    after_source: bool
    call: PythonCall
    notes: _containers.RepeatedCompositeFieldContainer[_note_pb2.Note]
    input: str
    failed_invocation: bool
    output: str
    def __init__(self, message: _Optional[str] = ..., exit_status: _Optional[int] = ..., signal: _Optional[str] = ..., detail: _Optional[str] = ..., bad_records: _Optional[_Iterable[_Union[BadRecord, _Mapping]]] = ..., widenings: _Optional[_Iterable[_Union[Widening, _Mapping]]] = ..., after_source: bool = ..., call: _Optional[_Union[PythonCall, _Mapping]] = ..., notes: _Optional[_Iterable[_Union[_note_pb2.Note, _Mapping]]] = ..., input: _Optional[str] = ..., failed_invocation: bool = ..., output: _Optional[str] = ...) -> None: ...

class RunningProgram(_message.Message):
    __slots__ = ("input", "line", "awaited_child")
    INPUT_FIELD_NUMBER: _ClassVar[int]
    LINE_FIELD_NUMBER: _ClassVar[int]
    AWAITED_CHILD_FIELD_NUMBER: _ClassVar[int]
    input: str
    line: str
    awaited_child: str
    def __init__(self, input: _Optional[str] = ..., line: _Optional[str] = ..., awaited_child: _Optional[str] = ...) -> None: ...

class PythonCall(_message.Message):
    __slots__ = ("function", "argument")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    ARGUMENT_FIELD_NUMBER: _ClassVar[int]
    function: str
    argument: bytes
    def __init__(self, function: _Optional[str] = ..., argument: _Optional[bytes] = ...) -> None: ...

class Widening(_message.Message):
    __slots__ = ("column", "guessed", "wider", "value", "file", "table", "time_format")
    COLUMN_FIELD_NUMBER: _ClassVar[int]
    GUESSED_FIELD_NUMBER: _ClassVar[int]
    WIDER_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TIME_FORMAT_FIELD_NUMBER: _ClassVar[int]
    column: str
    guessed: str
    wider: str
    value: str
    file: str
    table: str
    time_format: str
    def __init__(self, column: _Optional[str] = ..., guessed: _Optional[str] = ..., wider: _Optional[str] = ..., value: _Optional[str] = ..., file: _Optional[str] = ..., table: _Optional[str] = ..., time_format: _Optional[str] = ...) -> None: ...

class BadRecord(_message.Message):
    __slots__ = ("file", "offset", "record", "reason", "failed_invocation", "output")
    FILE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FAILED_INVOCATION_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    file: str
    offset: int
    record: str
    reason: str
    failed_invocation: bool
    output: str
    def __init__(self, file: _Optional[str] = ..., offset: _Optional[int] = ..., record: _Optional[str] = ..., reason: _Optional[str] = ..., failed_invocation: bool = ..., output: _Optional[str] = ...) -> None: ...

class DeadLetter(_message.Message):
    __slots__ = ("file", "offset", "record", "binary_record", "record_size_bytes", "failure", "attempts", "range", "batch", "attempt")
    FILE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    BINARY_RECORD_FIELD_NUMBER: _ClassVar[int]
    RECORD_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    file: str
    offset: int
    record: str
    binary_record: bytes
    record_size_bytes: int
    failure: Failure
    attempts: int
    range: Range
    batch: int
    attempt: int
    def __init__(self, file: _Optional[str] = ..., offset: _Optional[int] = ..., record: _Optional[str] = ..., binary_record: _Optional[bytes] = ..., record_size_bytes: _Optional[int] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., attempts: _Optional[int] = ..., range: _Optional[_Union[Range, _Mapping]] = ..., batch: _Optional[int] = ..., attempt: _Optional[int] = ...) -> None: ...

class Item(_message.Message):
    __slots__ = ("name", "file", "offset", "state", "attempts", "time", "error", "worker", "stage")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    name: str
    file: str
    offset: int
    state: ItemState
    attempts: int
    time: _duration_pb2.Duration
    error: str
    worker: str
    stage: int
    def __init__(self, name: _Optional[str] = ..., file: _Optional[str] = ..., offset: _Optional[int] = ..., state: _Optional[_Union[ItemState, str]] = ..., attempts: _Optional[int] = ..., time: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., error: _Optional[str] = ..., worker: _Optional[str] = ..., stage: _Optional[int] = ...) -> None: ...

class Range(_message.Message):
    __slots__ = ("job", "stage", "to")
    JOB_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    job: int
    stage: int
    to: int
    def __init__(self, job: _Optional[int] = ..., stage: _Optional[int] = ..., to: _Optional[int] = ..., **kwargs) -> None: ...

class StreamStatus(_message.Message):
    __slots__ = ("lag", "target", "watermark", "held_back_by", "late_records", "checkpoint", "partitions", "windows", "wanted_slots", "executors", "limit", "bad_records", "notes", "visible", "wanted_records", "wanted_delay", "state_keys", "state_bytes", "slot_change", "records_per_second")
    LAG_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    WATERMARK_FIELD_NUMBER: _ClassVar[int]
    HELD_BACK_BY_FIELD_NUMBER: _ClassVar[int]
    LATE_RECORDS_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    WINDOWS_FIELD_NUMBER: _ClassVar[int]
    WANTED_SLOTS_FIELD_NUMBER: _ClassVar[int]
    EXECUTORS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    BAD_RECORDS_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_FIELD_NUMBER: _ClassVar[int]
    WANTED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    WANTED_DELAY_FIELD_NUMBER: _ClassVar[int]
    STATE_KEYS_FIELD_NUMBER: _ClassVar[int]
    STATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SLOT_CHANGE_FIELD_NUMBER: _ClassVar[int]
    RECORDS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    lag: _duration_pb2.Duration
    target: _duration_pb2.Duration
    watermark: _timestamp_pb2.Timestamp
    held_back_by: str
    late_records: int
    checkpoint: _timestamp_pb2.Timestamp
    partitions: _containers.RepeatedCompositeFieldContainer[StreamPartition]
    windows: _containers.RepeatedCompositeFieldContainer[ClosedWindow]
    wanted_slots: int
    executors: int
    limit: StreamLimit
    bad_records: int
    notes: _containers.RepeatedCompositeFieldContainer[_note_pb2.Note]
    visible: _timestamp_pb2.Timestamp
    wanted_records: int
    wanted_delay: _duration_pb2.Duration
    state_keys: int
    state_bytes: int
    slot_change: SlotChange
    records_per_second: float
    def __init__(self, lag: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., target: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., watermark: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., held_back_by: _Optional[str] = ..., late_records: _Optional[int] = ..., checkpoint: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[StreamPartition, _Mapping]]] = ..., windows: _Optional[_Iterable[_Union[ClosedWindow, _Mapping]]] = ..., wanted_slots: _Optional[int] = ..., executors: _Optional[int] = ..., limit: _Optional[_Union[StreamLimit, str]] = ..., bad_records: _Optional[int] = ..., notes: _Optional[_Iterable[_Union[_note_pb2.Note, _Mapping]]] = ..., visible: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., wanted_records: _Optional[int] = ..., wanted_delay: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., state_keys: _Optional[int] = ..., state_bytes: _Optional[int] = ..., slot_change: _Optional[_Union[SlotChange, _Mapping]] = ..., records_per_second: _Optional[float] = ...) -> None: ...

class SlotChange(_message.Message):
    __slots__ = ("time", "from_slots", "to_slots", "reason")
    TIME_FIELD_NUMBER: _ClassVar[int]
    FROM_SLOTS_FIELD_NUMBER: _ClassVar[int]
    TO_SLOTS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    from_slots: int
    to_slots: int
    reason: SlotChangeReason
    def __init__(self, time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., from_slots: _Optional[int] = ..., to_slots: _Optional[int] = ..., reason: _Optional[_Union[SlotChangeReason, str]] = ...) -> None: ...

class StreamPartition(_message.Message):
    __slots__ = ("name", "backlog", "event_time", "idle")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_FIELD_NUMBER: _ClassVar[int]
    IDLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    backlog: int
    event_time: _timestamp_pb2.Timestamp
    idle: bool
    def __init__(self, name: _Optional[str] = ..., backlog: _Optional[int] = ..., event_time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., idle: bool = ...) -> None: ...

class ClosedWindow(_message.Message):
    __slots__ = ("start", "closed", "rows")
    START_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    start: _timestamp_pb2.Timestamp
    closed: _timestamp_pb2.Timestamp
    rows: int
    def __init__(self, start: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., closed: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., rows: _Optional[int] = ...) -> None: ...
