from google.protobuf import descriptor_pb2 as _descriptor_pb2
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from typing import ClassVar as _ClassVar

DESCRIPTOR: _descriptor.FileDescriptor

class OptionClass(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OPTION_CLASS_UNSPECIFIED: _ClassVar[OptionClass]
    OPTION_CLASS_INPUT: _ClassVar[OptionClass]
    OPTION_CLASS_CODE: _ClassVar[OptionClass]
    OPTION_CLASS_OUTPUT: _ClassVar[OptionClass]
    OPTION_CLASS_LIMIT: _ClassVar[OptionClass]
    OPTION_CLASS_LABEL: _ClassVar[OptionClass]
    OPTION_CLASS_INHERITED: _ClassVar[OptionClass]

class Scope(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SCOPE_UNSPECIFIED: _ClassVar[Scope]
    SCOPE_JOB_FINITE: _ClassVar[Scope]
    SCOPE_JOB_TOPICS: _ClassVar[Scope]
    SCOPE_JOB_INCREMENTAL: _ClassVar[Scope]
    SCOPE_JOB_STREAM: _ClassVar[Scope]
    SCOPE_STEP_SQL: _ClassVar[Scope]
    SCOPE_STEP_COMMAND: _ClassVar[Scope]
    SCOPE_STEP_FUNCTION: _ClassVar[Scope]
    SCOPE_STEP_PYTHON: _ClassVar[Scope]
    SCOPE_STEP_PYTHON_BATCHES: _ClassVar[Scope]
    SCOPE_STEP_SORTED: _ClassVar[Scope]
    SCOPE_INPUT_FILES: _ClassVar[Scope]
    SCOPE_INPUT_STDIN: _ClassVar[Scope]
    SCOPE_INPUT_RECORDS: _ClassVar[Scope]
    SCOPE_INPUT_RANGE: _ClassVar[Scope]
    SCOPE_INPUT_KAFKA: _ClassVar[Scope]
    SCOPE_FORMAT_LINES: _ClassVar[Scope]
    SCOPE_FORMAT_CSV: _ClassVar[Scope]
    SCOPE_FORMAT_JSON: _ClassVar[Scope]
    SCOPE_OUTPUT_CLIENT: _ClassVar[Scope]
    SCOPE_OUTPUT_FILES: _ClassVar[Scope]
    SCOPE_OUTPUT_KAFKA: _ClassVar[Scope]
    SCOPE_OUTPUT_OF_STREAM: _ClassVar[Scope]
    SCOPE_UNDER_SOURCE: _ClassVar[Scope]
    SCOPE_UNDER_SINK: _ClassVar[Scope]
OPTION_CLASS_UNSPECIFIED: OptionClass
OPTION_CLASS_INPUT: OptionClass
OPTION_CLASS_CODE: OptionClass
OPTION_CLASS_OUTPUT: OptionClass
OPTION_CLASS_LIMIT: OptionClass
OPTION_CLASS_LABEL: OptionClass
OPTION_CLASS_INHERITED: OptionClass
SCOPE_UNSPECIFIED: Scope
SCOPE_JOB_FINITE: Scope
SCOPE_JOB_TOPICS: Scope
SCOPE_JOB_INCREMENTAL: Scope
SCOPE_JOB_STREAM: Scope
SCOPE_STEP_SQL: Scope
SCOPE_STEP_COMMAND: Scope
SCOPE_STEP_FUNCTION: Scope
SCOPE_STEP_PYTHON: Scope
SCOPE_STEP_PYTHON_BATCHES: Scope
SCOPE_STEP_SORTED: Scope
SCOPE_INPUT_FILES: Scope
SCOPE_INPUT_STDIN: Scope
SCOPE_INPUT_RECORDS: Scope
SCOPE_INPUT_RANGE: Scope
SCOPE_INPUT_KAFKA: Scope
SCOPE_FORMAT_LINES: Scope
SCOPE_FORMAT_CSV: Scope
SCOPE_FORMAT_JSON: Scope
SCOPE_OUTPUT_CLIENT: Scope
SCOPE_OUTPUT_FILES: Scope
SCOPE_OUTPUT_KAFKA: Scope
SCOPE_OUTPUT_OF_STREAM: Scope
SCOPE_UNDER_SOURCE: Scope
SCOPE_UNDER_SINK: Scope
OPTION_CLASS_FIELD_NUMBER: _ClassVar[int]
option_class: _descriptor.FieldDescriptor
APPLIES_TO_FIELD_NUMBER: _ClassVar[int]
applies_to: _descriptor.FieldDescriptor
