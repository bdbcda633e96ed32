from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from millrace.v1 import options_pb2 as _options_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class IfChanged(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    IF_CHANGED_UNSPECIFIED: _ClassVar[IfChanged]
    IF_CHANGED_KEEP: _ClassVar[IfChanged]
    IF_CHANGED_REPLACE: _ClassVar[IfChanged]
    IF_CHANGED_ADD: _ClassVar[IfChanged]
    IF_CHANGED_SKIP: _ClassVar[IfChanged]

class Gap(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GAP_UNSPECIFIED: _ClassVar[Gap]
    GAP_FAIL: _ClassVar[Gap]
    GAP_SKIP: _ClassVar[Gap]

class Results(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESULTS_UNSPECIFIED: _ClassVar[Results]
    RESULTS_FINAL: _ClassVar[Results]
    RESULTS_CHANGES: _ClassVar[Results]

class Format(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FORMAT_UNSPECIFIED: _ClassVar[Format]
    FORMAT_LINES: _ClassVar[Format]
    FORMAT_CSV: _ClassVar[Format]
    FORMAT_JSON: _ClassVar[Format]
    FORMAT_PARQUET: _ClassVar[Format]
    FORMAT_ARROW: _ClassVar[Format]
    FORMAT_FILES: _ClassVar[Format]
    FORMAT_DELTA: _ClassVar[Format]
    FORMAT_ICEBERG: _ClassVar[Format]
    FORMAT_WEBDATASET: _ClassVar[Format]
    FORMAT_AVRO: _ClassVar[Format]

class Compression(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPRESSION_UNSPECIFIED: _ClassVar[Compression]
    COMPRESSION_NONE: _ClassVar[Compression]
    COMPRESSION_GZIP: _ClassVar[Compression]
    COMPRESSION_ZSTD: _ClassVar[Compression]
    COMPRESSION_BZIP2: _ClassVar[Compression]
    COMPRESSION_XZ: _ClassVar[Compression]

class PythonFormat(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PYTHON_FORMAT_UNSPECIFIED: _ClassVar[PythonFormat]
    PYTHON_FORMAT_ARROW: _ClassVar[PythonFormat]
    PYTHON_FORMAT_NUMPY: _ClassVar[PythonFormat]
    PYTHON_FORMAT_PANDAS: _ClassVar[PythonFormat]
    PYTHON_FORMAT_POLARS: _ClassVar[PythonFormat]

class Exchange(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EXCHANGE_UNSPECIFIED: _ClassVar[Exchange]
    EXCHANGE_FORWARD: _ClassVar[Exchange]
    EXCHANGE_COLLECT: _ClassVar[Exchange]
    EXCHANGE_SORT: _ClassVar[Exchange]

class Shell(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SHELL_UNSPECIFIED: _ClassVar[Shell]
    SHELL_SH: _ClassVar[Shell]
    SHELL_BASH: _ClassVar[Shell]

class ParquetCodec(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PARQUET_CODEC_UNSPECIFIED: _ClassVar[ParquetCodec]
    PARQUET_CODEC_NONE: _ClassVar[ParquetCodec]
    PARQUET_CODEC_SNAPPY: _ClassVar[ParquetCodec]
    PARQUET_CODEC_ZSTD: _ClassVar[ParquetCodec]
    PARQUET_CODEC_GZIP: _ClassVar[ParquetCodec]

class IfExists(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    IF_EXISTS_UNSPECIFIED: _ClassVar[IfExists]
    IF_EXISTS_APPEND: _ClassVar[IfExists]
    IF_EXISTS_OVERWRITE: _ClassVar[IfExists]
    IF_EXISTS_OVERWRITE_PARTITIONS: _ClassVar[IfExists]
    IF_EXISTS_SKIP_EXISTING: _ClassVar[IfExists]
IF_CHANGED_UNSPECIFIED: IfChanged
IF_CHANGED_KEEP: IfChanged
IF_CHANGED_REPLACE: IfChanged
IF_CHANGED_ADD: IfChanged
IF_CHANGED_SKIP: IfChanged
GAP_UNSPECIFIED: Gap
GAP_FAIL: Gap
GAP_SKIP: Gap
RESULTS_UNSPECIFIED: Results
RESULTS_FINAL: Results
RESULTS_CHANGES: Results
FORMAT_UNSPECIFIED: Format
FORMAT_LINES: Format
FORMAT_CSV: Format
FORMAT_JSON: Format
FORMAT_PARQUET: Format
FORMAT_ARROW: Format
FORMAT_FILES: Format
FORMAT_DELTA: Format
FORMAT_ICEBERG: Format
FORMAT_WEBDATASET: Format
FORMAT_AVRO: Format
COMPRESSION_UNSPECIFIED: Compression
COMPRESSION_NONE: Compression
COMPRESSION_GZIP: Compression
COMPRESSION_ZSTD: Compression
COMPRESSION_BZIP2: Compression
COMPRESSION_XZ: Compression
PYTHON_FORMAT_UNSPECIFIED: PythonFormat
PYTHON_FORMAT_ARROW: PythonFormat
PYTHON_FORMAT_NUMPY: PythonFormat
PYTHON_FORMAT_PANDAS: PythonFormat
PYTHON_FORMAT_POLARS: PythonFormat
EXCHANGE_UNSPECIFIED: Exchange
EXCHANGE_FORWARD: Exchange
EXCHANGE_COLLECT: Exchange
EXCHANGE_SORT: Exchange
SHELL_UNSPECIFIED: Shell
SHELL_SH: Shell
SHELL_BASH: Shell
PARQUET_CODEC_UNSPECIFIED: ParquetCodec
PARQUET_CODEC_NONE: ParquetCodec
PARQUET_CODEC_SNAPPY: ParquetCodec
PARQUET_CODEC_ZSTD: ParquetCodec
PARQUET_CODEC_GZIP: ParquetCodec
IF_EXISTS_UNSPECIFIED: IfExists
IF_EXISTS_APPEND: IfExists
IF_EXISTS_OVERWRITE: IfExists
IF_EXISTS_OVERWRITE_PARTITIONS: IfExists
IF_EXISTS_SKIP_EXISTING: IfExists

class JobSpec(_message.Message):
    __slots__ = ("name", "source", "stages", "sink", "batch", "start_after", "retries", "limits", "worker_labels", "priority", "weight", "time_zone", "follow", "tables", "params", "speculate", "table_options", "incremental", "bookmark", "if_changed", "start_over", "keep_warm")
    class WorkerLabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class TablesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class ParamsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class TableOptionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Source
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Source, _Mapping]] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    STAGES_FIELD_NUMBER: _ClassVar[int]
    SINK_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    START_AFTER_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    WORKER_LABELS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    TIME_ZONE_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    PARAMS_FIELD_NUMBER: _ClassVar[int]
    SPECULATE_FIELD_NUMBER: _ClassVar[int]
    TABLE_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    INCREMENTAL_FIELD_NUMBER: _ClassVar[int]
    BOOKMARK_FIELD_NUMBER: _ClassVar[int]
    IF_CHANGED_FIELD_NUMBER: _ClassVar[int]
    START_OVER_FIELD_NUMBER: _ClassVar[int]
    KEEP_WARM_FIELD_NUMBER: _ClassVar[int]
    name: str
    source: Source
    stages: _containers.RepeatedCompositeFieldContainer[Stage]
    sink: Sink
    batch: Batching
    start_after: _duration_pb2.Duration
    retries: int
    limits: Limits
    worker_labels: _containers.ScalarMap[str, str]
    priority: int
    weight: float
    time_zone: str
    follow: Follow
    tables: _containers.ScalarMap[str, str]
    params: _containers.ScalarMap[str, str]
    speculate: bool
    table_options: _containers.MessageMap[str, Source]
    incremental: bool
    bookmark: str
    if_changed: _containers.RepeatedScalarFieldContainer[IfChanged]
    start_over: bool
    keep_warm: _duration_pb2.Duration
    def __init__(self, name: _Optional[str] = ..., source: _Optional[_Union[Source, _Mapping]] = ..., stages: _Optional[_Iterable[_Union[Stage, _Mapping]]] = ..., sink: _Optional[_Union[Sink, _Mapping]] = ..., batch: _Optional[_Union[Batching, _Mapping]] = ..., start_after: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., retries: _Optional[int] = ..., limits: _Optional[_Union[Limits, _Mapping]] = ..., worker_labels: _Optional[_Mapping[str, str]] = ..., priority: _Optional[int] = ..., weight: _Optional[float] = ..., time_zone: _Optional[str] = ..., follow: _Optional[_Union[Follow, _Mapping]] = ..., tables: _Optional[_Mapping[str, str]] = ..., params: _Optional[_Mapping[str, str]] = ..., speculate: bool = ..., table_options: _Optional[_Mapping[str, Source]] = ..., incremental: bool = ..., bookmark: _Optional[str] = ..., if_changed: _Optional[_Iterable[_Union[IfChanged, str]]] = ..., start_over: bool = ..., keep_warm: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class Follow(_message.Message):
    __slots__ = ("latency", "late", "idle", "results", "keep_late", "drop_late")
    LATENCY_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    IDLE_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    KEEP_LATE_FIELD_NUMBER: _ClassVar[int]
    DROP_LATE_FIELD_NUMBER: _ClassVar[int]
    latency: _duration_pb2.Duration
    late: _duration_pb2.Duration
    idle: _duration_pb2.Duration
    results: Results
    keep_late: bool
    drop_late: bool
    def __init__(self, latency: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., late: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., idle: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., results: _Optional[_Union[Results, str]] = ..., keep_late: bool = ..., drop_late: bool = ...) -> None: ...

class Since(_message.Message):
    __slots__ = ("time", "age")
    TIME_FIELD_NUMBER: _ClassVar[int]
    AGE_FIELD_NUMBER: _ClassVar[int]
    time: _timestamp_pb2.Timestamp
    age: _duration_pb2.Duration
    def __init__(self, time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., age: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class Source(_message.Message):
    __slots__ = ("files", "stdin", "records", "range", "format", "compression", "csv", "max_record_bytes", "union_by_name", "encoding", "hive_partitioning", "folder", "kafka", "since", "on_gap", "types", "record_start", "all_text", "filename", "ignore_errors", "lists", "hidden")
    FILES_FIELD_NUMBER: _ClassVar[int]
    STDIN_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    CSV_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORD_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNION_BY_NAME_FIELD_NUMBER: _ClassVar[int]
    ENCODING_FIELD_NUMBER: _ClassVar[int]
    HIVE_PARTITIONING_FIELD_NUMBER: _ClassVar[int]
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    KAFKA_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    ON_GAP_FIELD_NUMBER: _ClassVar[int]
    TYPES_FIELD_NUMBER: _ClassVar[int]
    RECORD_START_FIELD_NUMBER: _ClassVar[int]
    ALL_TEXT_FIELD_NUMBER: _ClassVar[int]
    FILENAME_FIELD_NUMBER: _ClassVar[int]
    IGNORE_ERRORS_FIELD_NUMBER: _ClassVar[int]
    LISTS_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_FIELD_NUMBER: _ClassVar[int]
    files: _containers.RepeatedScalarFieldContainer[str]
    stdin: bool
    records: _containers.RepeatedScalarFieldContainer[str]
    range: IntegerRange
    format: Format
    compression: Compression
    csv: Csv
    max_record_bytes: int
    union_by_name: bool
    encoding: str
    hive_partitioning: bool
    folder: str
    kafka: Kafka
    since: Since
    on_gap: Gap
    types: str
    record_start: str
    all_text: bool
    filename: bool
    ignore_errors: bool
    lists: _containers.RepeatedCompositeFieldContainer[ValueList]
    hidden: bool
    def __init__(self, files: _Optional[_Iterable[str]] = ..., stdin: bool = ..., records: _Optional[_Iterable[str]] = ..., range: _Optional[_Union[IntegerRange, _Mapping]] = ..., format: _Optional[_Union[Format, str]] = ..., compression: _Optional[_Union[Compression, str]] = ..., csv: _Optional[_Union[Csv, _Mapping]] = ..., max_record_bytes: _Optional[int] = ..., union_by_name: bool = ..., encoding: _Optional[str] = ..., hive_partitioning: bool = ..., folder: _Optional[str] = ..., kafka: _Optional[_Union[Kafka, _Mapping]] = ..., since: _Optional[_Union[Since, _Mapping]] = ..., on_gap: _Optional[_Union[Gap, str]] = ..., types: _Optional[str] = ..., record_start: _Optional[str] = ..., all_text: bool = ..., filename: bool = ..., ignore_errors: bool = ..., lists: _Optional[_Iterable[_Union[ValueList, _Mapping]]] = ..., hidden: bool = ...) -> None: ...

class ValueList(_message.Message):
    __slots__ = ("values",)
    VALUES_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, values: _Optional[_Iterable[str]] = ...) -> None: ...

class Kafka(_message.Message):
    __slots__ = ("brokers", "topics", "group", "tls", "user", "mechanism", "token_url", "scope", "extensions", "key", "partitions", "registry")
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TLS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    MECHANISM_FIELD_NUMBER: _ClassVar[int]
    TOKEN_URL_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    EXTENSIONS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REGISTRY_FIELD_NUMBER: _ClassVar[int]
    brokers: _containers.RepeatedScalarFieldContainer[str]
    topics: _containers.RepeatedScalarFieldContainer[str]
    group: str
    tls: bool
    user: str
    mechanism: str
    token_url: str
    scope: str
    extensions: _containers.RepeatedScalarFieldContainer[str]
    key: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    registry: str
    def __init__(self, brokers: _Optional[_Iterable[str]] = ..., topics: _Optional[_Iterable[str]] = ..., group: _Optional[str] = ..., tls: bool = ..., user: _Optional[str] = ..., mechanism: _Optional[str] = ..., token_url: _Optional[str] = ..., scope: _Optional[str] = ..., extensions: _Optional[_Iterable[str]] = ..., key: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., registry: _Optional[str] = ...) -> None: ...

class IntegerRange(_message.Message):
    __slots__ = ("to",)
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    to: int
    def __init__(self, to: _Optional[int] = ..., **kwargs) -> None: ...

class Csv(_message.Message):
    __slots__ = ("delimiter", "quote", "escape", "header", "comment", "skip", "date_format", "timestamp_format", "strict", "new_line", "nulls", "decimal", "thousands", "null_padding", "check_comments", "names")
    DELIMITER_FIELD_NUMBER: _ClassVar[int]
    QUOTE_FIELD_NUMBER: _ClassVar[int]
    ESCAPE_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    COMMENT_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    DATE_FORMAT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FORMAT_FIELD_NUMBER: _ClassVar[int]
    STRICT_FIELD_NUMBER: _ClassVar[int]
    NEW_LINE_FIELD_NUMBER: _ClassVar[int]
    NULLS_FIELD_NUMBER: _ClassVar[int]
    DECIMAL_FIELD_NUMBER: _ClassVar[int]
    THOUSANDS_FIELD_NUMBER: _ClassVar[int]
    NULL_PADDING_FIELD_NUMBER: _ClassVar[int]
    CHECK_COMMENTS_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    delimiter: str
    quote: str
    escape: str
    header: bool
    comment: str
    skip: int
    date_format: str
    timestamp_format: str
    strict: bool
    new_line: str
    nulls: _containers.RepeatedScalarFieldContainer[str]
    decimal: str
    thousands: str
    null_padding: bool
    check_comments: bool
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, delimiter: _Optional[str] = ..., quote: _Optional[str] = ..., escape: _Optional[str] = ..., header: bool = ..., comment: _Optional[str] = ..., skip: _Optional[int] = ..., date_format: _Optional[str] = ..., timestamp_format: _Optional[str] = ..., strict: bool = ..., new_line: _Optional[str] = ..., nulls: _Optional[_Iterable[str]] = ..., decimal: _Optional[str] = ..., thousands: _Optional[str] = ..., null_padding: bool = ..., check_comments: bool = ..., names: _Optional[_Iterable[str]] = ...) -> None: ...

class Stage(_message.Message):
    __slots__ = ("name", "sql", "command", "function", "python", "repeat", "reads", "exchange", "command_options", "columns", "python_options", "cpus", "gpus", "worker_labels", "limits", "memory_bytes")
    class WorkerLabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SQL_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    PYTHON_FIELD_NUMBER: _ClassVar[int]
    REPEAT_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    EXCHANGE_FIELD_NUMBER: _ClassVar[int]
    COMMAND_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    COLUMNS_FIELD_NUMBER: _ClassVar[int]
    PYTHON_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    CPUS_FIELD_NUMBER: _ClassVar[int]
    GPUS_FIELD_NUMBER: _ClassVar[int]
    WORKER_LABELS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    sql: str
    command: str
    function: str
    python: str
    repeat: Repeat
    reads: str
    exchange: Exchange
    command_options: CommandOptions
    columns: str
    python_options: PythonOptions
    cpus: int
    gpus: float
    worker_labels: _containers.ScalarMap[str, str]
    limits: StepLimits
    memory_bytes: int
    def __init__(self, name: _Optional[str] = ..., sql: _Optional[str] = ..., command: _Optional[str] = ..., function: _Optional[str] = ..., python: _Optional[str] = ..., repeat: _Optional[_Union[Repeat, _Mapping]] = ..., reads: _Optional[str] = ..., exchange: _Optional[_Union[Exchange, str]] = ..., command_options: _Optional[_Union[CommandOptions, _Mapping]] = ..., columns: _Optional[str] = ..., python_options: _Optional[_Union[PythonOptions, _Mapping]] = ..., cpus: _Optional[int] = ..., gpus: _Optional[float] = ..., worker_labels: _Optional[_Mapping[str, str]] = ..., limits: _Optional[_Union[StepLimits, _Mapping]] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class StepLimits(_message.Message):
    __slots__ = ("concurrency", "rate", "retries", "timeout")
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    concurrency: int
    rate: Rate
    retries: int
    timeout: _duration_pb2.Duration
    def __init__(self, concurrency: _Optional[int] = ..., rate: _Optional[_Union[Rate, _Mapping]] = ..., retries: _Optional[int] = ..., timeout: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class Repeat(_message.Message):
    __slots__ = ("stages", "until", "max_rounds")
    STAGES_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    MAX_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    stages: _containers.RepeatedCompositeFieldContainer[Stage]
    until: str
    max_rounds: int
    def __init__(self, stages: _Optional[_Iterable[_Union[Stage, _Mapping]]] = ..., until: _Optional[str] = ..., max_rounds: _Optional[int] = ...) -> None: ...

class PythonOptions(_message.Message):
    __slots__ = ("module", "interpreter", "batches", "size", "threads", "args", "format", "env", "environment", "inputs", "column", "filter", "group_by", "splits", "state_by", "state_ttl", "requirements")
    class ArgsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class EnvEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    MODULE_FIELD_NUMBER: _ClassVar[int]
    INTERPRETER_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    THREADS_FIELD_NUMBER: _ClassVar[int]
    ARGS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    ENV_FIELD_NUMBER: _ClassVar[int]
    ENVIRONMENT_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    COLUMN_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    GROUP_BY_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    STATE_BY_FIELD_NUMBER: _ClassVar[int]
    STATE_TTL_FIELD_NUMBER: _ClassVar[int]
    REQUIREMENTS_FIELD_NUMBER: _ClassVar[int]
    module: str
    interpreter: str
    batches: bool
    size: int
    threads: bool
    args: _containers.ScalarMap[str, str]
    format: PythonFormat
    env: _containers.ScalarMap[str, str]
    environment: str
    inputs: _containers.RepeatedScalarFieldContainer[str]
    column: str
    filter: bool
    group_by: _containers.RepeatedScalarFieldContainer[str]
    splits: bool
    state_by: _containers.RepeatedScalarFieldContainer[str]
    state_ttl: _duration_pb2.Duration
    requirements: str
    def __init__(self, module: _Optional[str] = ..., interpreter: _Optional[str] = ..., batches: bool = ..., size: _Optional[int] = ..., threads: bool = ..., args: _Optional[_Mapping[str, str]] = ..., format: _Optional[_Union[PythonFormat, str]] = ..., env: _Optional[_Mapping[str, str]] = ..., environment: _Optional[str] = ..., inputs: _Optional[_Iterable[str]] = ..., column: _Optional[str] = ..., filter: bool = ..., group_by: _Optional[_Iterable[str]] = ..., splits: bool = ..., state_by: _Optional[_Iterable[str]] = ..., state_ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., requirements: _Optional[str] = ...) -> None: ...

class CommandOptions(_message.Message):
    __slots__ = ("input_format", "output_format", "tag", "ok_exit", "shell", "warm", "each_line", "env")
    class EnvEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    INPUT_FORMAT_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FORMAT_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    OK_EXIT_FIELD_NUMBER: _ClassVar[int]
    SHELL_FIELD_NUMBER: _ClassVar[int]
    WARM_FIELD_NUMBER: _ClassVar[int]
    EACH_LINE_FIELD_NUMBER: _ClassVar[int]
    ENV_FIELD_NUMBER: _ClassVar[int]
    input_format: Format
    output_format: Format
    tag: bool
    ok_exit: _containers.RepeatedScalarFieldContainer[int]
    shell: Shell
    warm: bool
    each_line: bool
    env: _containers.ScalarMap[str, str]
    def __init__(self, input_format: _Optional[_Union[Format, str]] = ..., output_format: _Optional[_Union[Format, str]] = ..., tag: bool = ..., ok_exit: _Optional[_Iterable[int]] = ..., shell: _Optional[_Union[Shell, str]] = ..., warm: bool = ..., each_line: bool = ..., env: _Optional[_Mapping[str, str]] = ...) -> None: ...

class Sink(_message.Message):
    __slots__ = ("files", "format", "extension", "kafka", "postgres", "webhook", "url", "unordered", "parquet")
    FILES_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    EXTENSION_FIELD_NUMBER: _ClassVar[int]
    KAFKA_FIELD_NUMBER: _ClassVar[int]
    POSTGRES_FIELD_NUMBER: _ClassVar[int]
    WEBHOOK_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    UNORDERED_FIELD_NUMBER: _ClassVar[int]
    PARQUET_FIELD_NUMBER: _ClassVar[int]
    files: FileSink
    format: Format
    extension: str
    kafka: Kafka
    postgres: PostgresSink
    webhook: Webhook
    url: UrlSink
    unordered: bool
    parquet: ParquetOptions
    def __init__(self, files: _Optional[_Union[FileSink, _Mapping]] = ..., format: _Optional[_Union[Format, str]] = ..., extension: _Optional[str] = ..., kafka: _Optional[_Union[Kafka, _Mapping]] = ..., postgres: _Optional[_Union[PostgresSink, _Mapping]] = ..., webhook: _Optional[_Union[Webhook, _Mapping]] = ..., url: _Optional[_Union[UrlSink, _Mapping]] = ..., unordered: bool = ..., parquet: _Optional[_Union[ParquetOptions, _Mapping]] = ...) -> None: ...

class ParquetOptions(_message.Message):
    __slots__ = ("compression", "row_group_size")
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    ROW_GROUP_SIZE_FIELD_NUMBER: _ClassVar[int]
    compression: ParquetCodec
    row_group_size: int
    def __init__(self, compression: _Optional[_Union[ParquetCodec, str]] = ..., row_group_size: _Optional[int] = ...) -> None: ...

class Webhook(_message.Message):
    __slots__ = ("url", "key", "hold", "repeat")
    URL_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    HOLD_FIELD_NUMBER: _ClassVar[int]
    REPEAT_FIELD_NUMBER: _ClassVar[int]
    url: str
    key: _containers.RepeatedScalarFieldContainer[str]
    hold: _duration_pb2.Duration
    repeat: _duration_pb2.Duration
    def __init__(self, url: _Optional[str] = ..., key: _Optional[_Iterable[str]] = ..., hold: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., repeat: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class PostgresSink(_message.Message):
    __slots__ = ("url", "table", "key", "if_exists", "delete")
    URL_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    IF_EXISTS_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    url: str
    table: str
    key: _containers.RepeatedScalarFieldContainer[str]
    if_exists: IfExists
    delete: str
    def __init__(self, url: _Optional[str] = ..., table: _Optional[str] = ..., key: _Optional[_Iterable[str]] = ..., if_exists: _Optional[_Union[IfExists, str]] = ..., delete: _Optional[str] = ...) -> None: ...

class UrlSink(_message.Message):
    __slots__ = ("url", "if_exists")
    URL_FIELD_NUMBER: _ClassVar[int]
    IF_EXISTS_FIELD_NUMBER: _ClassVar[int]
    url: str
    if_exists: IfExists
    def __init__(self, url: _Optional[str] = ..., if_exists: _Optional[_Union[IfExists, str]] = ...) -> None: ...

class FileSink(_message.Message):
    __slots__ = ("folder", "if_exists", "single", "name", "every", "partition_by", "compression", "extension", "default_format")
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    IF_EXISTS_FIELD_NUMBER: _ClassVar[int]
    SINGLE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    EVERY_FIELD_NUMBER: _ClassVar[int]
    PARTITION_BY_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    EXTENSION_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_FORMAT_FIELD_NUMBER: _ClassVar[int]
    folder: str
    if_exists: IfExists
    single: bool
    name: str
    every: _duration_pb2.Duration
    partition_by: _containers.RepeatedScalarFieldContainer[str]
    compression: Compression
    extension: str
    default_format: Format
    def __init__(self, folder: _Optional[str] = ..., if_exists: _Optional[_Union[IfExists, str]] = ..., single: bool = ..., name: _Optional[str] = ..., every: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., partition_by: _Optional[_Iterable[str]] = ..., compression: _Optional[_Union[Compression, str]] = ..., extension: _Optional[str] = ..., default_format: _Optional[_Union[Format, str]] = ...) -> None: ...

class Batching(_message.Message):
    __slots__ = ("batches", "records", "delay", "bytes", "files", "partitions")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    DELAY_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    batches: int
    records: int
    delay: _duration_pb2.Duration
    bytes: int
    files: int
    partitions: int
    def __init__(self, batches: _Optional[int] = ..., records: _Optional[int] = ..., delay: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., bytes: _Optional[int] = ..., files: _Optional[int] = ..., partitions: _Optional[int] = ...) -> None: ...

class Limits(_message.Message):
    __slots__ = ("concurrency", "deadline", "batch_timeout", "max_memory_bytes", "max_bad", "retry_budget", "rate")
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    BATCH_TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    MAX_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_BAD_FIELD_NUMBER: _ClassVar[int]
    RETRY_BUDGET_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    concurrency: int
    deadline: _duration_pb2.Duration
    batch_timeout: _duration_pb2.Duration
    max_memory_bytes: int
    max_bad: BadRecordLimit
    retry_budget: int
    rate: Rate
    def __init__(self, concurrency: _Optional[int] = ..., deadline: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., batch_timeout: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., max_memory_bytes: _Optional[int] = ..., max_bad: _Optional[_Union[BadRecordLimit, _Mapping]] = ..., retry_budget: _Optional[int] = ..., rate: _Optional[_Union[Rate, _Mapping]] = ...) -> None: ...

class BadRecordLimit(_message.Message):
    __slots__ = ("records", "percent")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    PERCENT_FIELD_NUMBER: _ClassVar[int]
    records: int
    percent: float
    def __init__(self, records: _Optional[int] = ..., percent: _Optional[float] = ...) -> None: ...

class Rate(_message.Message):
    __slots__ = ("calls", "per")
    CALLS_FIELD_NUMBER: _ClassVar[int]
    PER_FIELD_NUMBER: _ClassVar[int]
    calls: float
    per: _duration_pb2.Duration
    def __init__(self, calls: _Optional[float] = ..., per: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...
