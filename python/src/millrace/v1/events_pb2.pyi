from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from millrace.v1 import job_service_pb2 as _job_service_pb2
from millrace.v1 import note_pb2 as _note_pb2
from millrace.v1 import status_pb2 as _status_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ActivityKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACTIVITY_KIND_UNSPECIFIED: _ClassVar[ActivityKind]
    ACTIVITY_KIND_READING_PIPES: _ClassVar[ActivityKind]
    ACTIVITY_KIND_UPLOADING: _ClassVar[ActivityKind]
    ACTIVITY_KIND_CANCELLING: _ClassVar[ActivityKind]
ACTIVITY_KIND_UNSPECIFIED: ActivityKind
ACTIVITY_KIND_READING_PIPES: ActivityKind
ACTIVITY_KIND_UPLOADING: ActivityKind
ACTIVITY_KIND_CANCELLING: ActivityKind

class Event(_message.Message):
    __slots__ = ("time", "progress", "activity", "waiting", "note", "program_output", "dead_letter", "end")
    TIME_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_OUTPUT_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    progress: _job_service_pb2.Job
    activity: Activity
    waiting: Waiting
    note: _note_pb2.Note
    program_output: _job_service_pb2.LogEntry
    dead_letter: _status_pb2.DeadLetter
    end: Summary
    def __init__(self, time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., progress: _Optional[_Union[_job_service_pb2.Job, _Mapping]] = ..., activity: _Optional[_Union[Activity, _Mapping]] = ..., waiting: _Optional[_Union[Waiting, _Mapping]] = ..., note: _Optional[_Union[_note_pb2.Note, _Mapping]] = ..., program_output: _Optional[_Union[_job_service_pb2.LogEntry, _Mapping]] = ..., dead_letter: _Optional[_Union[_status_pb2.DeadLetter, _Mapping]] = ..., end: _Optional[_Union[Summary, _Mapping]] = ...) -> None: ...

class Activity(_message.Message):
    __slots__ = ("kind", "inputs", "bytes_done", "bytes_total")
    KIND_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    BYTES_DONE_FIELD_NUMBER: _ClassVar[int]
    BYTES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    kind: ActivityKind
    inputs: _containers.RepeatedScalarFieldContainer[str]
    bytes_done: int
    bytes_total: int
    def __init__(self, kind: _Optional[_Union[ActivityKind, str]] = ..., inputs: _Optional[_Iterable[str]] = ..., bytes_done: _Optional[int] = ..., bytes_total: _Optional[int] = ...) -> None: ...

class Waiting(_message.Message):
    __slots__ = ("reasons",)
    REASONS_FIELD_NUMBER: _ClassVar[int]
    reasons: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, reasons: _Optional[_Iterable[str]] = ...) -> None: ...

class Summary(_message.Message):
    __slots__ = ("job", "error", "error_code", "wall_time", "output", "local", "retry", "refusal")
    JOB_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ERROR_CODE_FIELD_NUMBER: _ClassVar[int]
    WALL_TIME_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    job: _job_service_pb2.Job
    error: str
    error_code: str
    wall_time: _duration_pb2.Duration
    output: SavedOutput
    local: LocalRun
    retry: RetryOutcome
    refusal: _note_pb2.Note
    def __init__(self, job: _Optional[_Union[_job_service_pb2.Job, _Mapping]] = ..., error: _Optional[str] = ..., error_code: _Optional[str] = ..., wall_time: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., output: _Optional[_Union[SavedOutput, _Mapping]] = ..., local: _Optional[_Union[LocalRun, _Mapping]] = ..., retry: _Optional[_Union[RetryOutcome, _Mapping]] = ..., refusal: _Optional[_Union[_note_pb2.Note, _Mapping]] = ...) -> None: ...

class SavedOutput(_message.Message):
    __slots__ = ("path", "bytes", "files", "takes_rows")
    PATH_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    TAKES_ROWS_FIELD_NUMBER: _ClassVar[int]
    path: str
    bytes: int
    files: int
    takes_rows: bool
    def __init__(self, path: _Optional[str] = ..., bytes: _Optional[int] = ..., files: _Optional[int] = ..., takes_rows: bool = ...) -> None: ...

class LocalRun(_message.Message):
    __slots__ = ("slots", "peak_memory_bytes", "peak_child_memory_bytes", "resumable", "journal")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    PEAK_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    PEAK_CHILD_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESUMABLE_FIELD_NUMBER: _ClassVar[int]
    JOURNAL_FIELD_NUMBER: _ClassVar[int]
    slots: int
    peak_memory_bytes: int
    peak_child_memory_bytes: int
    resumable: bool
    journal: str
    def __init__(self, slots: _Optional[int] = ..., peak_memory_bytes: _Optional[int] = ..., peak_child_memory_bytes: _Optional[int] = ..., resumable: bool = ..., journal: _Optional[str] = ...) -> None: ...

class RetryOutcome(_message.Message):
    __slots__ = ("records", "succeeded", "folder", "whole")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    records: int
    succeeded: int
    folder: str
    whole: bool
    def __init__(self, records: _Optional[int] = ..., succeeded: _Optional[int] = ..., folder: _Optional[str] = ..., whole: bool = ...) -> None: ...
