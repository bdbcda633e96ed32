from google.protobuf import any_pb2 as _any_pb2
from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import field_mask_pb2 as _field_mask_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from millrace.v1 import job_pb2 as _job_pb2
from millrace.v1 import note_pb2 as _note_pb2
from millrace.v1 import status_pb2 as _status_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class JobState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    JOB_STATE_UNSPECIFIED: _ClassVar[JobState]
    JOB_STATE_PLANNING: _ClassVar[JobState]
    JOB_STATE_RUNNING: _ClassVar[JobState]
    JOB_STATE_COMMITTING: _ClassVar[JobState]
    JOB_STATE_DONE: _ClassVar[JobState]
    JOB_STATE_FAILED: _ClassVar[JobState]
    JOB_STATE_CANCELLED: _ClassVar[JobState]
    JOB_STATE_PARTIAL: _ClassVar[JobState]

class ValueEncoding(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    VALUE_ENCODING_UNSPECIFIED: _ClassVar[ValueEncoding]
    VALUE_ENCODING_BYTES: _ClassVar[ValueEncoding]
    VALUE_ENCODING_TEXT: _ClassVar[ValueEncoding]
    VALUE_ENCODING_JSON: _ClassVar[ValueEncoding]
JOB_STATE_UNSPECIFIED: JobState
JOB_STATE_PLANNING: JobState
JOB_STATE_RUNNING: JobState
JOB_STATE_COMMITTING: JobState
JOB_STATE_DONE: JobState
JOB_STATE_FAILED: JobState
JOB_STATE_CANCELLED: JobState
JOB_STATE_PARTIAL: JobState
VALUE_ENCODING_UNSPECIFIED: ValueEncoding
VALUE_ENCODING_BYTES: ValueEncoding
VALUE_ENCODING_TEXT: ValueEncoding
VALUE_ENCODING_JSON: ValueEncoding

class Job(_message.Message):
    __slots__ = ("id", "name", "state", "paused", "failure", "failure_class", "stats", "submitted", "ended", "notes", "user", "kept", "expires", "result_bytes", "uploading", "finish_by", "retriable", "dead_letters_dropped", "title", "follows", "has_earlier_result", "incomplete", "file_format", "bookmark", "earlier_job", "key")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_CLASS_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    SUBMITTED_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    RESULT_BYTES_FIELD_NUMBER: _ClassVar[int]
    UPLOADING_FIELD_NUMBER: _ClassVar[int]
    FINISH_BY_FIELD_NUMBER: _ClassVar[int]
    RETRIABLE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_DROPPED_FIELD_NUMBER: _ClassVar[int]
    TITLE_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    HAS_EARLIER_RESULT_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    FILE_FORMAT_FIELD_NUMBER: _ClassVar[int]
    BOOKMARK_FIELD_NUMBER: _ClassVar[int]
    EARLIER_JOB_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    state: JobState
    paused: bool
    failure: _status_pb2.Failure
    failure_class: _status_pb2.OutcomeClass
    stats: JobStats
    submitted: _timestamp_pb2.Timestamp
    ended: _timestamp_pb2.Timestamp
    notes: _containers.RepeatedCompositeFieldContainer[_note_pb2.Note]
    user: str
    kept: bool
    expires: _timestamp_pb2.Timestamp
    result_bytes: int
    uploading: bool
    finish_by: _timestamp_pb2.Timestamp
    retriable: bool
    dead_letters_dropped: bool
    title: str
    follows: bool
    has_earlier_result: bool
    incomplete: bool
    file_format: str
    bookmark: JobBookmark
    earlier_job: str
    key: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., state: _Optional[_Union[JobState, str]] = ..., paused: bool = ..., failure: _Optional[_Union[_status_pb2.Failure, _Mapping]] = ..., failure_class: _Optional[_Union[_status_pb2.OutcomeClass, str]] = ..., stats: _Optional[_Union[JobStats, _Mapping]] = ..., submitted: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., ended: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., notes: _Optional[_Iterable[_Union[_note_pb2.Note, _Mapping]]] = ..., user: _Optional[str] = ..., kept: bool = ..., expires: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., result_bytes: _Optional[int] = ..., uploading: bool = ..., finish_by: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., retriable: bool = ..., dead_letters_dropped: bool = ..., title: _Optional[str] = ..., follows: bool = ..., has_earlier_result: bool = ..., incomplete: bool = ..., file_format: _Optional[str] = ..., bookmark: _Optional[_Union[JobBookmark, _Mapping]] = ..., earlier_job: _Optional[str] = ..., key: _Optional[str] = ...) -> None: ...

class JobBookmark(_message.Message):
    __slots__ = ("id", "commit", "receipt", "nothing_new", "replaces_result", "starts_over", "replaced_commits", "needs_confirmation", "leaves_input", "keeps_job")
    ID_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    NOTHING_NEW_FIELD_NUMBER: _ClassVar[int]
    REPLACES_RESULT_FIELD_NUMBER: _ClassVar[int]
    STARTS_OVER_FIELD_NUMBER: _ClassVar[int]
    REPLACED_COMMITS_FIELD_NUMBER: _ClassVar[int]
    NEEDS_CONFIRMATION_FIELD_NUMBER: _ClassVar[int]
    LEAVES_INPUT_FIELD_NUMBER: _ClassVar[int]
    KEEPS_JOB_FIELD_NUMBER: _ClassVar[int]
    id: str
    commit: str
    receipt: bytes
    nothing_new: bool
    replaces_result: bool
    starts_over: bool
    replaced_commits: _containers.RepeatedScalarFieldContainer[str]
    needs_confirmation: bool
    leaves_input: bool
    keeps_job: bool
    def __init__(self, id: _Optional[str] = ..., commit: _Optional[str] = ..., receipt: _Optional[bytes] = ..., nothing_new: bool = ..., replaces_result: bool = ..., starts_over: bool = ..., replaced_commits: _Optional[_Iterable[str]] = ..., needs_confirmation: bool = ..., leaves_input: bool = ..., keeps_job: bool = ...) -> None: ...

class JobStats(_message.Message):
    __slots__ = ("batches_done", "batches_running", "positions_done", "positions_total", "counters", "retries", "wasted", "batch_records", "batch_time", "records_per_second", "delay_time", "elapsed", "remaining", "skipped", "merges", "slot_time", "status", "items", "slow", "retrying", "reasons", "stream", "programs", "spans_failover", "waiting", "bytes_per_second")
    BATCHES_DONE_FIELD_NUMBER: _ClassVar[int]
    BATCHES_RUNNING_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_DONE_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    WASTED_FIELD_NUMBER: _ClassVar[int]
    BATCH_RECORDS_FIELD_NUMBER: _ClassVar[int]
    BATCH_TIME_FIELD_NUMBER: _ClassVar[int]
    RECORDS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    DELAY_TIME_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    MERGES_FIELD_NUMBER: _ClassVar[int]
    SLOT_TIME_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PROGRAMS_FIELD_NUMBER: _ClassVar[int]
    SPANS_FAILOVER_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    batches_done: int
    batches_running: int
    positions_done: int
    positions_total: int
    counters: _status_pb2.Counters
    retries: int
    wasted: int
    batch_records: float
    batch_time: _duration_pb2.Duration
    records_per_second: float
    delay_time: _duration_pb2.Duration
    elapsed: _duration_pb2.Duration
    remaining: _duration_pb2.Duration
    skipped: _containers.RepeatedCompositeFieldContainer[_status_pb2.BadRecord]
    merges: int
    slot_time: SlotTime
    status: str
    items: Items
    slow: _containers.RepeatedCompositeFieldContainer[RunningBatch]
    retrying: str
    reasons: _containers.RepeatedCompositeFieldContainer[SlowReason]
    stream: _status_pb2.StreamStatus
    programs: _containers.RepeatedCompositeFieldContainer[_status_pb2.RunningProgram]
    spans_failover: bool
    waiting: bool
    bytes_per_second: float
    def __init__(self, batches_done: _Optional[int] = ..., batches_running: _Optional[int] = ..., positions_done: _Optional[int] = ..., positions_total: _Optional[int] = ..., counters: _Optional[_Union[_status_pb2.Counters, _Mapping]] = ..., retries: _Optional[int] = ..., wasted: _Optional[int] = ..., batch_records: _Optional[float] = ..., batch_time: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., records_per_second: _Optional[float] = ..., delay_time: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., elapsed: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., remaining: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., skipped: _Optional[_Iterable[_Union[_status_pb2.BadRecord, _Mapping]]] = ..., merges: _Optional[int] = ..., slot_time: _Optional[_Union[SlotTime, _Mapping]] = ..., status: _Optional[str] = ..., items: _Optional[_Union[Items, _Mapping]] = ..., slow: _Optional[_Iterable[_Union[RunningBatch, _Mapping]]] = ..., retrying: _Optional[str] = ..., reasons: _Optional[_Iterable[_Union[SlowReason, _Mapping]]] = ..., stream: _Optional[_Union[_status_pb2.StreamStatus, _Mapping]] = ..., programs: _Optional[_Iterable[_Union[_status_pb2.RunningProgram, _Mapping]]] = ..., spans_failover: bool = ..., waiting: bool = ..., bytes_per_second: _Optional[float] = ...) -> None: ...

class SlowReason(_message.Message):
    __slots__ = ("kind", "finding", "advice")
    KIND_FIELD_NUMBER: _ClassVar[int]
    FINDING_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    kind: str
    finding: str
    advice: str
    def __init__(self, kind: _Optional[str] = ..., finding: _Optional[str] = ..., advice: _Optional[str] = ...) -> None: ...

class Items(_message.Message):
    __slots__ = ("unit", "done", "total", "per_second")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    unit: str
    done: int
    total: int
    per_second: float
    def __init__(self, unit: _Optional[str] = ..., done: _Optional[int] = ..., total: _Optional[int] = ..., per_second: _Optional[float] = ...) -> None: ...

class SlotTime(_message.Message):
    __slots__ = ("useful", "retried", "bisected", "speculated", "refused", "idle", "link", "loading")
    USEFUL_FIELD_NUMBER: _ClassVar[int]
    RETRIED_FIELD_NUMBER: _ClassVar[int]
    BISECTED_FIELD_NUMBER: _ClassVar[int]
    SPECULATED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    IDLE_FIELD_NUMBER: _ClassVar[int]
    LINK_FIELD_NUMBER: _ClassVar[int]
    LOADING_FIELD_NUMBER: _ClassVar[int]
    useful: _duration_pb2.Duration
    retried: _duration_pb2.Duration
    bisected: _duration_pb2.Duration
    speculated: _duration_pb2.Duration
    refused: _duration_pb2.Duration
    idle: _duration_pb2.Duration
    link: _duration_pb2.Duration
    loading: _duration_pb2.Duration
    def __init__(self, useful: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., retried: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., bisected: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., speculated: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., refused: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., idle: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., link: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., loading: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class SubmitJobRequest(_message.Message):
    __slots__ = ("spec", "key", "plan_only", "keep_for", "user", "uploads", "replaces", "finish_by", "client_options", "request_id", "wait")
    SPEC_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PLAN_ONLY_FIELD_NUMBER: _ClassVar[int]
    KEEP_FOR_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    FINISH_BY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    spec: _job_pb2.JobSpec
    key: str
    plan_only: bool
    keep_for: _duration_pb2.Duration
    user: str
    uploads: _containers.RepeatedCompositeFieldContainer[Upload]
    replaces: str
    finish_by: _timestamp_pb2.Timestamp
    client_options: _any_pb2.Any
    request_id: str
    wait: _duration_pb2.Duration
    def __init__(self, spec: _Optional[_Union[_job_pb2.JobSpec, _Mapping]] = ..., key: _Optional[str] = ..., plan_only: bool = ..., keep_for: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., user: _Optional[str] = ..., uploads: _Optional[_Iterable[_Union[Upload, _Mapping]]] = ..., replaces: _Optional[str] = ..., finish_by: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., client_options: _Optional[_Union[_any_pb2.Any, _Mapping]] = ..., request_id: _Optional[str] = ..., wait: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class SubmitJobResponse(_message.Message):
    __slots__ = ("job", "existed", "retry", "forgotten", "changes_ignored", "result_header", "result")
    JOB_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    CHANGES_IGNORED_FIELD_NUMBER: _ClassVar[int]
    RESULT_HEADER_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    job: Job
    existed: bool
    retry: RetryJobResponse
    forgotten: bool
    changes_ignored: bool
    result_header: ResultHeader
    result: bytes
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ..., existed: bool = ..., retry: _Optional[_Union[RetryJobResponse, _Mapping]] = ..., forgotten: bool = ..., changes_ignored: bool = ..., result_header: _Optional[_Union[ResultHeader, _Mapping]] = ..., result: _Optional[bytes] = ...) -> None: ...

class SubmitLargeJobRequest(_message.Message):
    __slots__ = ("size_bytes", "data")
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    size_bytes: int
    data: bytes
    def __init__(self, size_bytes: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class SubmitLargeJobResponse(_message.Message):
    __slots__ = ("job", "existed", "retry", "forgotten", "changes_ignored")
    JOB_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    CHANGES_IGNORED_FIELD_NUMBER: _ClassVar[int]
    job: Job
    existed: bool
    retry: RetryJobResponse
    forgotten: bool
    changes_ignored: bool
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ..., existed: bool = ..., retry: _Optional[_Union[RetryJobResponse, _Mapping]] = ..., forgotten: bool = ..., changes_ignored: bool = ...) -> None: ...

class UploadFileRequest(_message.Message):
    __slots__ = ("id", "upload", "data", "program")
    ID_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    id: str
    upload: int
    data: bytes
    program: str
    def __init__(self, id: _Optional[str] = ..., upload: _Optional[int] = ..., data: _Optional[bytes] = ..., program: _Optional[str] = ...) -> None: ...

class UploadFileResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StartJobRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class StartJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class AppendRequest(_message.Message):
    __slots__ = ("id", "producer", "from_position", "to_position", "data", "last", "truncated")
    ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_FIELD_NUMBER: _ClassVar[int]
    FROM_POSITION_FIELD_NUMBER: _ClassVar[int]
    TO_POSITION_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    id: str
    producer: str
    from_position: int
    to_position: int
    data: bytes
    last: bool
    truncated: bool
    def __init__(self, id: _Optional[str] = ..., producer: _Optional[str] = ..., from_position: _Optional[int] = ..., to_position: _Optional[int] = ..., data: _Optional[bytes] = ..., last: bool = ..., truncated: bool = ...) -> None: ...

class AppendResponse(_message.Message):
    __slots__ = ("position",)
    POSITION_FIELD_NUMBER: _ClassVar[int]
    position: int
    def __init__(self, position: _Optional[int] = ...) -> None: ...

class GetJobRequest(_message.Message):
    __slots__ = ("id", "allow_stale", "key", "user")
    ID_FIELD_NUMBER: _ClassVar[int]
    ALLOW_STALE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    id: str
    allow_stale: bool
    key: str
    user: str
    def __init__(self, id: _Optional[str] = ..., allow_stale: bool = ..., key: _Optional[str] = ..., user: _Optional[str] = ...) -> None: ...

class GetJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class ListJobsRequest(_message.Message):
    __slots__ = ("page_size", "live", "user", "changeable", "allow_stale", "state", "search", "ended", "with_bad_records", "skip", "page_token", "key_prefix")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    LIVE_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    CHANGEABLE_FIELD_NUMBER: _ClassVar[int]
    ALLOW_STALE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    WITH_BAD_RECORDS_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    live: bool
    user: str
    changeable: bool
    allow_stale: bool
    state: JobState
    search: str
    ended: bool
    with_bad_records: bool
    skip: int
    page_token: str
    key_prefix: str
    def __init__(self, page_size: _Optional[int] = ..., live: bool = ..., user: _Optional[str] = ..., changeable: bool = ..., allow_stale: bool = ..., state: _Optional[_Union[JobState, str]] = ..., search: _Optional[str] = ..., ended: bool = ..., with_bad_records: bool = ..., skip: _Optional[int] = ..., page_token: _Optional[str] = ..., key_prefix: _Optional[str] = ...) -> None: ...

class ListJobsResponse(_message.Message):
    __slots__ = ("jobs", "matching", "next_page_token")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    MATCHING_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[Job]
    matching: int
    next_page_token: str
    def __init__(self, jobs: _Optional[_Iterable[_Union[Job, _Mapping]]] = ..., matching: _Optional[int] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class WatchJobRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class WatchJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class CancelJobRequest(_message.Message):
    __slots__ = ("id", "reason")
    ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    id: str
    reason: str
    def __init__(self, id: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class CancelJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class UpdateJobRequest(_message.Message):
    __slots__ = ("id", "changes", "update_mask", "steps")
    ID_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    UPDATE_MASK_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    id: str
    changes: _job_pb2.JobSpec
    update_mask: _field_mask_pb2.FieldMask
    steps: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, id: _Optional[str] = ..., changes: _Optional[_Union[_job_pb2.JobSpec, _Mapping]] = ..., update_mask: _Optional[_Union[_field_mask_pb2.FieldMask, _Mapping]] = ..., steps: _Optional[_Iterable[str]] = ...) -> None: ...

class UpdateJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class PauseJobRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class PauseJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class ResumeJobRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class ResumeJobResponse(_message.Message):
    __slots__ = ("job",)
    JOB_FIELD_NUMBER: _ClassVar[int]
    job: Job
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ...) -> None: ...

class RunningBatch(_message.Message):
    __slots__ = ("batch", "attempt", "worker", "kind", "stage", "place", "files", "waiting", "age", "usual", "left", "records", "slow_record")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    AGE_FIELD_NUMBER: _ClassVar[int]
    USUAL_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    SLOW_RECORD_FIELD_NUMBER: _ClassVar[int]
    batch: int
    attempt: int
    worker: str
    kind: _status_pb2.LeaseKind
    stage: str
    place: Place
    files: int
    waiting: bool
    age: _duration_pb2.Duration
    usual: _duration_pb2.Duration
    left: _duration_pb2.Duration
    records: int
    slow_record: str
    def __init__(self, batch: _Optional[int] = ..., attempt: _Optional[int] = ..., worker: _Optional[str] = ..., kind: _Optional[_Union[_status_pb2.LeaseKind, str]] = ..., stage: _Optional[str] = ..., place: _Optional[_Union[Place, _Mapping]] = ..., files: _Optional[int] = ..., waiting: bool = ..., age: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., usual: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., left: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., records: _Optional[int] = ..., slow_record: _Optional[str] = ...) -> None: ...

class ReadResultRequest(_message.Message):
    __slots__ = ("id", "resume_token", "allow_stale", "accepts_pieces", "allow_partial", "follow")
    ID_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ALLOW_STALE_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_PIECES_FIELD_NUMBER: _ClassVar[int]
    ALLOW_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    id: str
    resume_token: bytes
    allow_stale: bool
    accepts_pieces: bool
    allow_partial: bool
    follow: bool
    def __init__(self, id: _Optional[str] = ..., resume_token: _Optional[bytes] = ..., allow_stale: bool = ..., accepts_pieces: bool = ..., allow_partial: bool = ..., follow: bool = ...) -> None: ...

class ReadResultResponse(_message.Message):
    __slots__ = ("header", "data", "resume_token", "ends_commit")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ENDS_COMMIT_FIELD_NUMBER: _ClassVar[int]
    header: ResultHeader
    data: bytes
    resume_token: bytes
    ends_commit: bool
    def __init__(self, header: _Optional[_Union[ResultHeader, _Mapping]] = ..., data: _Optional[bytes] = ..., resume_token: _Optional[bytes] = ..., ends_commit: bool = ...) -> None: ...

class ResultHeader(_message.Message):
    __slots__ = ("format", "columns")
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    COLUMNS_FIELD_NUMBER: _ClassVar[int]
    format: _job_pb2.Format
    columns: _containers.RepeatedCompositeFieldContainer[Column]
    def __init__(self, format: _Optional[_Union[_job_pb2.Format, str]] = ..., columns: _Optional[_Iterable[_Union[Column, _Mapping]]] = ...) -> None: ...

class RemoveJobRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class RemoveJobResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConfirmResultRequest(_message.Message):
    __slots__ = ("id", "commit", "receipt", "resume_token")
    ID_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    id: str
    commit: str
    receipt: bytes
    resume_token: bytes
    def __init__(self, id: _Optional[str] = ..., commit: _Optional[str] = ..., receipt: _Optional[bytes] = ..., resume_token: _Optional[bytes] = ...) -> None: ...

class ConfirmResultResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Bookmark(_message.Message):
    __slots__ = ("id", "name", "user", "output", "commits", "updated", "size_bytes", "kept_jobs", "unreadable")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    UPDATED_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEPT_JOBS_FIELD_NUMBER: _ClassVar[int]
    UNREADABLE_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    user: str
    output: str
    commits: int
    updated: _timestamp_pb2.Timestamp
    size_bytes: int
    kept_jobs: _containers.RepeatedScalarFieldContainer[str]
    unreadable: bool
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., user: _Optional[str] = ..., output: _Optional[str] = ..., commits: _Optional[int] = ..., updated: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., size_bytes: _Optional[int] = ..., kept_jobs: _Optional[_Iterable[str]] = ..., unreadable: bool = ...) -> None: ...

class ListBookmarksRequest(_message.Message):
    __slots__ = ("page_token", "page_size")
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    page_size: int
    def __init__(self, page_token: _Optional[str] = ..., page_size: _Optional[int] = ...) -> None: ...

class ListBookmarksResponse(_message.Message):
    __slots__ = ("bookmarks", "next_page_token")
    BOOKMARKS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    bookmarks: _containers.RepeatedCompositeFieldContainer[Bookmark]
    next_page_token: str
    def __init__(self, bookmarks: _Optional[_Iterable[_Union[Bookmark, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class RemoveBookmarkRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class RemoveBookmarkResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadDeadLettersRequest(_message.Message):
    __slots__ = ("id", "version", "allow_stale")
    ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ALLOW_STALE_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    id: str
    version: int
    allow_stale: bool
    def __init__(self, id: _Optional[str] = ..., version: _Optional[int] = ..., allow_stale: bool = ..., **kwargs) -> None: ...

class ReadDeadLettersResponse(_message.Message):
    __slots__ = ("letters", "version", "next")
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    letters: _containers.RepeatedCompositeFieldContainer[_status_pb2.DeadLetter]
    version: int
    next: int
    def __init__(self, letters: _Optional[_Iterable[_Union[_status_pb2.DeadLetter, _Mapping]]] = ..., version: _Optional[int] = ..., next: _Optional[int] = ...) -> None: ...

class DropDeadLettersRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class DropDeadLettersResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RetryJobRequest(_message.Message):
    __slots__ = ("id", "changes", "fields", "env", "modules", "programs", "user", "discard_failed_retry", "like", "steps", "request_id", "cpus", "memory_bytes")
    class EnvEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class ModulesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    ENV_FIELD_NUMBER: _ClassVar[int]
    MODULES_FIELD_NUMBER: _ClassVar[int]
    PROGRAMS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    DISCARD_FAILED_RETRY_FIELD_NUMBER: _ClassVar[int]
    LIKE_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CPUS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    id: str
    changes: _job_pb2.JobSpec
    fields: _containers.RepeatedScalarFieldContainer[str]
    env: _containers.ScalarMap[str, str]
    modules: _containers.ScalarMap[str, str]
    programs: _containers.RepeatedCompositeFieldContainer[Upload]
    user: str
    discard_failed_retry: bool
    like: _job_pb2.JobSpec
    steps: _containers.RepeatedScalarFieldContainer[str]
    request_id: str
    cpus: int
    memory_bytes: int
    def __init__(self, id: _Optional[str] = ..., changes: _Optional[_Union[_job_pb2.JobSpec, _Mapping]] = ..., fields: _Optional[_Iterable[str]] = ..., env: _Optional[_Mapping[str, str]] = ..., modules: _Optional[_Mapping[str, str]] = ..., programs: _Optional[_Iterable[_Union[Upload, _Mapping]]] = ..., user: _Optional[str] = ..., discard_failed_retry: bool = ..., like: _Optional[_Union[_job_pb2.JobSpec, _Mapping]] = ..., steps: _Optional[_Iterable[str]] = ..., request_id: _Optional[str] = ..., cpus: _Optional[int] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class RetryJobResponse(_message.Message):
    __slots__ = ("job", "folder", "records", "whole", "changed_code")
    JOB_FIELD_NUMBER: _ClassVar[int]
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_CODE_FIELD_NUMBER: _ClassVar[int]
    job: Job
    folder: str
    records: int
    whole: bool
    changed_code: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, job: _Optional[_Union[Job, _Mapping]] = ..., folder: _Optional[str] = ..., records: _Optional[int] = ..., whole: bool = ..., changed_code: _Optional[_Iterable[str]] = ...) -> None: ...

class ReadLogsRequest(_message.Message):
    __slots__ = ("id", "follow", "allow_stale")
    ID_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    ALLOW_STALE_FIELD_NUMBER: _ClassVar[int]
    id: str
    follow: bool
    allow_stale: bool
    def __init__(self, id: _Optional[str] = ..., follow: bool = ..., allow_stale: bool = ...) -> None: ...

class ReadLogsResponse(_message.Message):
    __slots__ = ("page", "name")
    PAGE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    page: LogPage
    name: str
    def __init__(self, page: _Optional[_Union[LogPage, _Mapping]] = ..., name: _Optional[str] = ...) -> None: ...

class LogPage(_message.Message):
    __slots__ = ("entries",)
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[LogEntry]
    def __init__(self, entries: _Optional[_Iterable[_Union[LogEntry, _Mapping]]] = ...) -> None: ...

class LogEntry(_message.Message):
    __slots__ = ("time", "worker", "stage", "batch", "attempt", "text", "item")
    TIME_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    worker: str
    stage: str
    batch: int
    attempt: int
    text: str
    item: str
    def __init__(self, time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., worker: _Optional[str] = ..., stage: _Optional[str] = ..., batch: _Optional[int] = ..., attempt: _Optional[int] = ..., text: _Optional[str] = ..., item: _Optional[str] = ...) -> None: ...

class Place(_message.Message):
    __slots__ = ("file", "to")
    FILE_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    file: str
    to: int
    def __init__(self, file: _Optional[str] = ..., to: _Optional[int] = ..., **kwargs) -> None: ...

class Upload(_message.Message):
    __slots__ = ("path", "size_bytes", "modified_unix_nanos", "name", "same_as", "program", "sha256", "table", "table_name", "tail_sha256")
    PATH_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MODIFIED_UNIX_NANOS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SAME_AS_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    TABLE_NAME_FIELD_NUMBER: _ClassVar[int]
    TAIL_SHA256_FIELD_NUMBER: _ClassVar[int]
    path: str
    size_bytes: int
    modified_unix_nanos: int
    name: str
    same_as: int
    program: bool
    sha256: bytes
    table: bool
    table_name: str
    tail_sha256: bytes
    def __init__(self, path: _Optional[str] = ..., size_bytes: _Optional[int] = ..., modified_unix_nanos: _Optional[int] = ..., name: _Optional[str] = ..., same_as: _Optional[int] = ..., program: bool = ..., sha256: _Optional[bytes] = ..., table: bool = ..., table_name: _Optional[str] = ..., tail_sha256: _Optional[bytes] = ...) -> None: ...

class Column(_message.Message):
    __slots__ = ("name", "type")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    name: str
    type: str
    def __init__(self, name: _Optional[str] = ..., type: _Optional[str] = ...) -> None: ...

class CallRequest(_message.Message):
    __slots__ = ("function", "items", "worker_labels", "user", "encoding")
    class WorkerLabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    WORKER_LABELS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    ENCODING_FIELD_NUMBER: _ClassVar[int]
    function: str
    items: _containers.RepeatedScalarFieldContainer[bytes]
    worker_labels: _containers.ScalarMap[str, str]
    user: str
    encoding: ValueEncoding
    def __init__(self, function: _Optional[str] = ..., items: _Optional[_Iterable[bytes]] = ..., worker_labels: _Optional[_Mapping[str, str]] = ..., user: _Optional[str] = ..., encoding: _Optional[_Union[ValueEncoding, str]] = ...) -> None: ...

class CallResponse(_message.Message):
    __slots__ = ("outcomes",)
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    outcomes: _containers.RepeatedCompositeFieldContainer[CallOutcome]
    def __init__(self, outcomes: _Optional[_Iterable[_Union[CallOutcome, _Mapping]]] = ...) -> None: ...

class CallOutcome(_message.Message):
    __slots__ = ("values", "failure", "encoding", "is_crowded_out")
    VALUES_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    ENCODING_FIELD_NUMBER: _ClassVar[int]
    IS_CROWDED_OUT_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    failure: _status_pb2.Failure
    encoding: ValueEncoding
    is_crowded_out: bool
    def __init__(self, values: _Optional[_Iterable[bytes]] = ..., failure: _Optional[_Union[_status_pb2.Failure, _Mapping]] = ..., encoding: _Optional[_Union[ValueEncoding, str]] = ..., is_crowded_out: bool = ...) -> None: ...
