from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Severity(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SEVERITY_UNSPECIFIED: _ClassVar[Severity]
    SEVERITY_REMARK: _ClassVar[Severity]
    SEVERITY_HINT: _ClassVar[Severity]
    SEVERITY_WARNING: _ClassVar[Severity]
    SEVERITY_NOTICE: _ClassVar[Severity]
    SEVERITY_ERROR: _ClassVar[Severity]
SEVERITY_UNSPECIFIED: Severity
SEVERITY_REMARK: Severity
SEVERITY_HINT: Severity
SEVERITY_WARNING: Severity
SEVERITY_NOTICE: Severity
SEVERITY_ERROR: Severity

class Note(_message.Message):
    __slots__ = ("kind", "severity", "text", "values", "remedies")
    class ValuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    KIND_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    REMEDIES_FIELD_NUMBER: _ClassVar[int]
    kind: str
    severity: Severity
    text: str
    values: _containers.ScalarMap[str, str]
    remedies: _containers.RepeatedCompositeFieldContainer[Remedy]
    def __init__(self, kind: _Optional[str] = ..., severity: _Optional[_Union[Severity, str]] = ..., text: _Optional[str] = ..., values: _Optional[_Mapping[str, str]] = ..., remedies: _Optional[_Iterable[_Union[Remedy, _Mapping]]] = ...) -> None: ...

class Remedy(_message.Message):
    __slots__ = ("changes", "flags", "command", "needs_value", "deletes_data", "text")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    NEEDS_VALUE_FIELD_NUMBER: _ClassVar[int]
    DELETES_DATA_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[JobChange]
    flags: _containers.RepeatedScalarFieldContainer[str]
    command: _containers.RepeatedScalarFieldContainer[str]
    needs_value: bool
    deletes_data: bool
    text: str
    def __init__(self, changes: _Optional[_Iterable[_Union[JobChange, _Mapping]]] = ..., flags: _Optional[_Iterable[str]] = ..., command: _Optional[_Iterable[str]] = ..., needs_value: bool = ..., deletes_data: bool = ..., text: _Optional[str] = ...) -> None: ...

class JobChange(_message.Message):
    __slots__ = ("field", "value", "table")
    FIELD_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    field: str
    value: str
    table: str
    def __init__(self, field: _Optional[str] = ..., value: _Optional[str] = ..., table: _Optional[str] = ...) -> None: ...
