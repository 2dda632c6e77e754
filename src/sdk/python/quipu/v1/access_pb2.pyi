from google.protobuf import descriptor_pb2 as _descriptor_pb2
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class Permission(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PERMISSION_UNSPECIFIED: _ClassVar[Permission]
    PERMISSION_READ: _ClassVar[Permission]
    PERMISSION_WRITE: _ClassVar[Permission]
    PERMISSION_MANAGE: _ClassVar[Permission]
    PERMISSION_GROUP: _ClassVar[Permission]
    PERMISSION_ADMIN: _ClassVar[Permission]
    PERMISSION_MONITOR: _ClassVar[Permission]
    PERMISSION_DESCRIBE: _ClassVar[Permission]
    PERMISSION_CREATE: _ClassVar[Permission]
    PERMISSION_TRANSACTIONAL_ID: _ClassVar[Permission]
PERMISSION_UNSPECIFIED: Permission
PERMISSION_READ: Permission
PERMISSION_WRITE: Permission
PERMISSION_MANAGE: Permission
PERMISSION_GROUP: Permission
PERMISSION_ADMIN: Permission
PERMISSION_MONITOR: Permission
PERMISSION_DESCRIBE: Permission
PERMISSION_CREATE: Permission
PERMISSION_TRANSACTIONAL_ID: Permission
ACCESS_FIELD_NUMBER: _ClassVar[int]
access: _descriptor.FieldDescriptor
SECRET_FIELD_NUMBER: _ClassVar[int]
secret: _descriptor.FieldDescriptor

class Access(_message.Message):
    __slots__ = ("read", "write", "manage", "group", "admin", "any", "admin_for", "monitor")
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    MANAGE_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FIELD_NUMBER: _ClassVar[int]
    ANY_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FOR_FIELD_NUMBER: _ClassVar[int]
    MONITOR_FIELD_NUMBER: _ClassVar[int]
    read: str
    write: str
    manage: str
    group: str
    admin: bool
    any: bool
    admin_for: str
    monitor: bool
    def __init__(self, read: _Optional[str] = ..., write: _Optional[str] = ..., manage: _Optional[str] = ..., group: _Optional[str] = ..., admin: _Optional[bool] = ..., any: _Optional[bool] = ..., admin_for: _Optional[str] = ..., monitor: _Optional[bool] = ...) -> None: ...
