from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from millrace.v1 import fleet_service_pb2 as _fleet_service_pb2
from millrace.v1 import job_pb2 as _job_pb2
from millrace.v1 import job_service_pb2 as _job_service_pb2
from millrace.v1 import status_pb2 as _status_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SpanOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SPAN_OUTCOME_UNSPECIFIED: _ClassVar[SpanOutcome]
    SPAN_OUTCOME_DONE: _ClassVar[SpanOutcome]
    SPAN_OUTCOME_RUNNING: _ClassVar[SpanOutcome]
    SPAN_OUTCOME_DISCARDED: _ClassVar[SpanOutcome]
    SPAN_OUTCOME_FAILED: _ClassVar[SpanOutcome]
SPAN_OUTCOME_UNSPECIFIED: SpanOutcome
SPAN_OUTCOME_DONE: SpanOutcome
SPAN_OUTCOME_RUNNING: SpanOutcome
SPAN_OUTCOME_DISCARDED: SpanOutcome
SPAN_OUTCOME_FAILED: SpanOutcome

class InspectRequest(_message.Message):
    __slots__ = ("jobs", "job_lists", "worker_lists", "workers")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    JOB_LISTS_FIELD_NUMBER: _ClassVar[int]
    WORKER_LISTS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedScalarFieldContainer[str]
    job_lists: _containers.RepeatedCompositeFieldContainer[_job_service_pb2.ListJobsRequest]
    worker_lists: _containers.RepeatedCompositeFieldContainer[WorkerFilter]
    workers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, jobs: _Optional[_Iterable[str]] = ..., job_lists: _Optional[_Iterable[_Union[_job_service_pb2.ListJobsRequest, _Mapping]]] = ..., worker_lists: _Optional[_Iterable[_Union[WorkerFilter, _Mapping]]] = ..., workers: _Optional[_Iterable[str]] = ...) -> None: ...

class InspectResponse(_message.Message):
    __slots__ = ("overview", "jobs", "job_lists", "worker_lists", "workers")
    OVERVIEW_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    JOB_LISTS_FIELD_NUMBER: _ClassVar[int]
    WORKER_LISTS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    overview: Overview
    jobs: _containers.RepeatedCompositeFieldContainer[JobDetail]
    job_lists: _containers.RepeatedCompositeFieldContainer[_job_service_pb2.ListJobsResponse]
    worker_lists: _containers.RepeatedCompositeFieldContainer[WorkerList]
    workers: _containers.RepeatedCompositeFieldContainer[WorkerDetail]
    def __init__(self, overview: _Optional[_Union[Overview, _Mapping]] = ..., jobs: _Optional[_Iterable[_Union[JobDetail, _Mapping]]] = ..., job_lists: _Optional[_Iterable[_Union[_job_service_pb2.ListJobsResponse, _Mapping]]] = ..., worker_lists: _Optional[_Iterable[_Union[WorkerList, _Mapping]]] = ..., workers: _Optional[_Iterable[_Union[WorkerDetail, _Mapping]]] = ...) -> None: ...

class Overview(_message.Message):
    __slots__ = ("now", "workers", "wanted_workers", "slots", "busy_slots", "running_jobs", "waiting_jobs", "streams_behind", "longest_lag", "attention", "history", "pools", "may_operate")
    NOW_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    WANTED_WORKERS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    BUSY_SLOTS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_JOBS_FIELD_NUMBER: _ClassVar[int]
    WAITING_JOBS_FIELD_NUMBER: _ClassVar[int]
    STREAMS_BEHIND_FIELD_NUMBER: _ClassVar[int]
    LONGEST_LAG_FIELD_NUMBER: _ClassVar[int]
    ATTENTION_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    POOLS_FIELD_NUMBER: _ClassVar[int]
    MAY_OPERATE_FIELD_NUMBER: _ClassVar[int]
    now: _timestamp_pb2.Timestamp
    workers: int
    wanted_workers: int
    slots: int
    busy_slots: int
    running_jobs: int
    waiting_jobs: int
    streams_behind: int
    longest_lag: _duration_pb2.Duration
    attention: _containers.RepeatedCompositeFieldContainer[Attention]
    history: _containers.RepeatedCompositeFieldContainer[ClusterSample]
    pools: _containers.RepeatedCompositeFieldContainer[_fleet_service_pb2.Pool]
    may_operate: bool
    def __init__(self, now: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., workers: _Optional[int] = ..., wanted_workers: _Optional[int] = ..., slots: _Optional[int] = ..., busy_slots: _Optional[int] = ..., running_jobs: _Optional[int] = ..., waiting_jobs: _Optional[int] = ..., streams_behind: _Optional[int] = ..., longest_lag: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., attention: _Optional[_Iterable[_Union[Attention, _Mapping]]] = ..., history: _Optional[_Iterable[_Union[ClusterSample, _Mapping]]] = ..., pools: _Optional[_Iterable[_Union[_fleet_service_pb2.Pool, _Mapping]]] = ..., may_operate: bool = ...) -> None: ...

class Attention(_message.Message):
    __slots__ = ("text", "job", "worker", "title")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    TITLE_FIELD_NUMBER: _ClassVar[int]
    text: str
    job: str
    worker: str
    title: str
    def __init__(self, text: _Optional[str] = ..., job: _Optional[str] = ..., worker: _Optional[str] = ..., title: _Optional[str] = ...) -> None: ...

class ClusterSample(_message.Message):
    __slots__ = ("time", "slots", "busy_slots", "workers", "wanted_workers")
    TIME_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    BUSY_SLOTS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    WANTED_WORKERS_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    slots: int
    busy_slots: float
    workers: int
    wanted_workers: int
    def __init__(self, time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., slots: _Optional[int] = ..., busy_slots: _Optional[float] = ..., workers: _Optional[int] = ..., wanted_workers: _Optional[int] = ...) -> None: ...

class WorkerFilter(_message.Message):
    __slots__ = ("search", "state", "skip")
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    search: str
    state: _fleet_service_pb2.WorkerState
    skip: int
    def __init__(self, search: _Optional[str] = ..., state: _Optional[_Union[_fleet_service_pb2.WorkerState, str]] = ..., skip: _Optional[int] = ...) -> None: ...

class WorkerList(_message.Message):
    __slots__ = ("workers", "matching", "state_counts")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    MATCHING_FIELD_NUMBER: _ClassVar[int]
    STATE_COUNTS_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[_fleet_service_pb2.Worker]
    matching: int
    state_counts: _containers.RepeatedCompositeFieldContainer[WorkerStateCount]
    def __init__(self, workers: _Optional[_Iterable[_Union[_fleet_service_pb2.Worker, _Mapping]]] = ..., matching: _Optional[int] = ..., state_counts: _Optional[_Iterable[_Union[WorkerStateCount, _Mapping]]] = ...) -> None: ...

class WorkerStateCount(_message.Message):
    __slots__ = ("state", "count")
    STATE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    state: _fleet_service_pb2.WorkerState
    count: int
    def __init__(self, state: _Optional[_Union[_fleet_service_pb2.WorkerState, str]] = ..., count: _Optional[int] = ...) -> None: ...

class WorkerDetail(_message.Message):
    __slots__ = ("worker", "batches", "failures", "excluded_from")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_FROM_FIELD_NUMBER: _ClassVar[int]
    worker: _fleet_service_pb2.Worker
    batches: _containers.RepeatedCompositeFieldContainer[WorkerBatch]
    failures: _containers.RepeatedCompositeFieldContainer[WorkerFailure]
    excluded_from: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, worker: _Optional[_Union[_fleet_service_pb2.Worker, _Mapping]] = ..., batches: _Optional[_Iterable[_Union[WorkerBatch, _Mapping]]] = ..., failures: _Optional[_Iterable[_Union[WorkerFailure, _Mapping]]] = ..., excluded_from: _Optional[_Iterable[str]] = ...) -> None: ...

class WorkerBatch(_message.Message):
    __slots__ = ("job", "batch")
    JOB_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    job: str
    batch: _job_service_pb2.RunningBatch
    def __init__(self, job: _Optional[str] = ..., batch: _Optional[_Union[_job_service_pb2.RunningBatch, _Mapping]] = ...) -> None: ...

class WorkerFailure(_message.Message):
    __slots__ = ("time", "job", "message")
    TIME_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    CLASS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    job: str
    message: str
    def __init__(self, time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., job: _Optional[str] = ..., message: _Optional[str] = ..., **kwargs) -> None: ...

class JobDetail(_message.Message):
    __slots__ = ("job", "spec", "spec_shortened", "changeable", "waiting", "running", "strip", "stages", "stage_count", "timeline", "errors", "items")
    JOB_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    SPEC_SHORTENED_FIELD_NUMBER: _ClassVar[int]
    CHANGEABLE_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    STRIP_FIELD_NUMBER: _ClassVar[int]
    STAGES_FIELD_NUMBER: _ClassVar[int]
    STAGE_COUNT_FIELD_NUMBER: _ClassVar[int]
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    job: _job_service_pb2.Job
    spec: _job_pb2.JobSpec
    spec_shortened: bool
    changeable: bool
    waiting: _containers.RepeatedScalarFieldContainer[str]
    running: _containers.RepeatedCompositeFieldContainer[_job_service_pb2.RunningBatch]
    strip: _containers.RepeatedCompositeFieldContainer[StripCell]
    stages: _containers.RepeatedCompositeFieldContainer[StageStats]
    stage_count: int
    timeline: Timeline
    errors: _containers.RepeatedCompositeFieldContainer[ErrorCount]
    items: ItemTable
    def __init__(self, job: _Optional[_Union[_job_service_pb2.Job, _Mapping]] = ..., spec: _Optional[_Union[_job_pb2.JobSpec, _Mapping]] = ..., spec_shortened: bool = ..., changeable: bool = ..., waiting: _Optional[_Iterable[str]] = ..., running: _Optional[_Iterable[_Union[_job_service_pb2.RunningBatch, _Mapping]]] = ..., strip: _Optional[_Iterable[_Union[StripCell, _Mapping]]] = ..., stages: _Optional[_Iterable[_Union[StageStats, _Mapping]]] = ..., stage_count: _Optional[int] = ..., timeline: _Optional[_Union[Timeline, _Mapping]] = ..., errors: _Optional[_Iterable[_Union[ErrorCount, _Mapping]]] = ..., items: _Optional[_Union[ItemTable, _Mapping]] = ...) -> None: ...

class ItemTable(_message.Message):
    __slots__ = ("rows", "unlisted", "lacks_history")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    UNLISTED_FIELD_NUMBER: _ClassVar[int]
    LACKS_HISTORY_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedCompositeFieldContainer[_status_pb2.Item]
    unlisted: _containers.RepeatedCompositeFieldContainer[ItemCount]
    lacks_history: bool
    def __init__(self, rows: _Optional[_Iterable[_Union[_status_pb2.Item, _Mapping]]] = ..., unlisted: _Optional[_Iterable[_Union[ItemCount, _Mapping]]] = ..., lacks_history: bool = ...) -> None: ...

class ItemCount(_message.Message):
    __slots__ = ("state", "items")
    STATE_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    state: _status_pb2.ItemState
    items: int
    def __init__(self, state: _Optional[_Union[_status_pb2.ItemState, str]] = ..., items: _Optional[int] = ...) -> None: ...

class StripCell(_message.Message):
    __slots__ = ("done", "running", "bad", "file", "worker", "age")
    DONE_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    BAD_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    AGE_FIELD_NUMBER: _ClassVar[int]
    done: float
    running: float
    bad: bool
    file: str
    worker: str
    age: _duration_pb2.Duration
    def __init__(self, done: _Optional[float] = ..., running: _Optional[float] = ..., bad: bool = ..., file: _Optional[str] = ..., worker: _Optional[str] = ..., age: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class StageStats(_message.Message):
    __slots__ = ("index", "name", "reads", "done", "batches", "running", "counters", "slot_time", "elapsed", "steps")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    SLOT_TIME_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    index: int
    name: str
    reads: _containers.RepeatedScalarFieldContainer[int]
    done: bool
    batches: int
    running: int
    counters: _status_pb2.Counters
    slot_time: _duration_pb2.Duration
    elapsed: _duration_pb2.Duration
    steps: _containers.RepeatedCompositeFieldContainer[StepStats]
    def __init__(self, index: _Optional[int] = ..., name: _Optional[str] = ..., reads: _Optional[_Iterable[int]] = ..., done: bool = ..., batches: _Optional[int] = ..., running: _Optional[int] = ..., counters: _Optional[_Union[_status_pb2.Counters, _Mapping]] = ..., slot_time: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., elapsed: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., steps: _Optional[_Iterable[_Union[StepStats, _Mapping]]] = ...) -> None: ...

class StepStats(_message.Message):
    __slots__ = ("name", "time")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    name: str
    time: _duration_pb2.Duration
    def __init__(self, name: _Optional[str] = ..., time: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class Timeline(_message.Message):
    __slots__ = ("start", "width", "samples", "rows")
    START_FIELD_NUMBER: _ClassVar[int]
    WIDTH_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    start: _timestamp_pb2.Timestamp
    width: _duration_pb2.Duration
    samples: _containers.RepeatedCompositeFieldContainer[JobSample]
    rows: _containers.RepeatedCompositeFieldContainer[TimelineRow]
    def __init__(self, start: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., width: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., samples: _Optional[_Iterable[_Union[JobSample, _Mapping]]] = ..., rows: _Optional[_Iterable[_Union[TimelineRow, _Mapping]]] = ...) -> None: ...

class JobSample(_message.Message):
    __slots__ = ("batches", "batch_records", "batch_seconds", "records_per_second", "delay_seconds", "busy_slots", "wanted_slots", "lag_seconds", "delay_count")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    BATCH_RECORDS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BUSY_SLOTS_FIELD_NUMBER: _ClassVar[int]
    WANTED_SLOTS_FIELD_NUMBER: _ClassVar[int]
    LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    DELAY_COUNT_FIELD_NUMBER: _ClassVar[int]
    batches: int
    batch_records: float
    batch_seconds: float
    records_per_second: float
    delay_seconds: float
    busy_slots: float
    wanted_slots: float
    lag_seconds: float
    delay_count: int
    def __init__(self, batches: _Optional[int] = ..., batch_records: _Optional[float] = ..., batch_seconds: _Optional[float] = ..., records_per_second: _Optional[float] = ..., delay_seconds: _Optional[float] = ..., busy_slots: _Optional[float] = ..., wanted_slots: _Optional[float] = ..., lag_seconds: _Optional[float] = ..., delay_count: _Optional[int] = ...) -> None: ...

class TimelineRow(_message.Message):
    __slots__ = ("worker", "spans")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    SPANS_FIELD_NUMBER: _ClassVar[int]
    worker: str
    spans: _containers.RepeatedCompositeFieldContainer[Span]
    def __init__(self, worker: _Optional[str] = ..., spans: _Optional[_Iterable[_Union[Span, _Mapping]]] = ...) -> None: ...

class Span(_message.Message):
    __slots__ = ("to", "stage", "outcome", "attempts", "retry")
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    to: int
    stage: int
    outcome: SpanOutcome
    attempts: int
    retry: bool
    def __init__(self, to: _Optional[int] = ..., stage: _Optional[int] = ..., outcome: _Optional[_Union[SpanOutcome, str]] = ..., attempts: _Optional[int] = ..., retry: bool = ..., **kwargs) -> None: ...

class ErrorCount(_message.Message):
    __slots__ = ("message", "failures", "bad_records", "newest")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    BAD_RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    message: str
    failures: int
    bad_records: int
    newest: _timestamp_pb2.Timestamp
    def __init__(self, message: _Optional[str] = ..., failures: _Optional[int] = ..., bad_records: _Optional[int] = ..., newest: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...
