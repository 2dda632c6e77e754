from quipu.v1 import access_pb2 as _access_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RouteAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROUTE_ACTION_UNSPECIFIED: _ClassVar[RouteAction]
    ROUTE_ACTION_UNBIND: _ClassVar[RouteAction]
    ROUTE_ACTION_KEEP: _ClassVar[RouteAction]
ROUTE_ACTION_UNSPECIFIED: RouteAction
ROUTE_ACTION_UNBIND: RouteAction
ROUTE_ACTION_KEEP: RouteAction

class Grant(_message.Message):
    __slots__ = ("permission", "name")
    PERMISSION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    permission: _access_pb2.Permission
    name: str
    def __init__(self, permission: _Optional[_Union[_access_pb2.Permission, str]] = ..., name: _Optional[str] = ...) -> None: ...

class Token(_message.Message):
    __slots__ = ("id", "created_ms", "expires_ms", "has_scram_keys")
    ID_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    HAS_SCRAM_KEYS_FIELD_NUMBER: _ClassVar[int]
    id: str
    created_ms: int
    expires_ms: int
    has_scram_keys: bool
    def __init__(self, id: _Optional[str] = ..., created_ms: _Optional[int] = ..., expires_ms: _Optional[int] = ..., has_scram_keys: _Optional[bool] = ...) -> None: ...

class Quota(_message.Message):
    __slots__ = ("write_bytes_per_second", "read_bytes_per_second", "connections", "calls", "partitions", "groups", "stored_bytes")
    WRITE_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    READ_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    write_bytes_per_second: int
    read_bytes_per_second: int
    connections: int
    calls: int
    partitions: int
    groups: int
    stored_bytes: int
    def __init__(self, write_bytes_per_second: _Optional[int] = ..., read_bytes_per_second: _Optional[int] = ..., connections: _Optional[int] = ..., calls: _Optional[int] = ..., partitions: _Optional[int] = ..., groups: _Optional[int] = ..., stored_bytes: _Optional[int] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("name", "grants", "tokens", "identities", "quota", "acl_grants")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    ACL_GRANTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    tokens: _containers.RepeatedCompositeFieldContainer[Token]
    identities: _containers.RepeatedScalarFieldContainer[str]
    quota: Quota
    acl_grants: _containers.RepeatedCompositeFieldContainer[Grant]
    def __init__(self, name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[Token, _Mapping]]] = ..., identities: _Optional[_Iterable[str]] = ..., quota: _Optional[_Union[Quota, _Mapping]] = ..., acl_grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ...) -> None: ...

class NewToken(_message.Message):
    __slots__ = ("sha256", "expires_ms", "scram_sha256", "scram_sha512")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    SCRAM_SHA256_FIELD_NUMBER: _ClassVar[int]
    SCRAM_SHA512_FIELD_NUMBER: _ClassVar[int]
    sha256: bytes
    expires_ms: int
    scram_sha256: bytes
    scram_sha512: bytes
    def __init__(self, sha256: _Optional[bytes] = ..., expires_ms: _Optional[int] = ..., scram_sha256: _Optional[bytes] = ..., scram_sha512: _Optional[bytes] = ...) -> None: ...

class CreateUserRequest(_message.Message):
    __slots__ = ("name", "grants", "tokens", "identities", "quota")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    name: str
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    tokens: _containers.RepeatedCompositeFieldContainer[NewToken]
    identities: _containers.RepeatedScalarFieldContainer[str]
    quota: Quota
    def __init__(self, name: _Optional[str] = ..., grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[NewToken, _Mapping]]] = ..., identities: _Optional[_Iterable[str]] = ..., quota: _Optional[_Union[Quota, _Mapping]] = ...) -> None: ...

class CreateUserResponse(_message.Message):
    __slots__ = ("user",)
    USER_FIELD_NUMBER: _ClassVar[int]
    user: User
    def __init__(self, user: _Optional[_Union[User, _Mapping]] = ...) -> None: ...

class ListUsersRequest(_message.Message):
    __slots__ = ("page_token",)
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    def __init__(self, page_token: _Optional[str] = ...) -> None: ...

class ListUsersResponse(_message.Message):
    __slots__ = ("users", "next_page_token")
    USERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    users: _containers.RepeatedCompositeFieldContainer[User]
    next_page_token: str
    def __init__(self, users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class AlterUserRequest(_message.Message):
    __slots__ = ("name", "grant", "revoke", "add_tokens", "revoke_tokens", "add_identities", "revoke_identities", "quota", "routes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    ADD_TOKENS_FIELD_NUMBER: _ClassVar[int]
    REVOKE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    ADD_IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    REVOKE_IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    ROUTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    grant: _containers.RepeatedCompositeFieldContainer[Grant]
    revoke: _containers.RepeatedCompositeFieldContainer[Grant]
    add_tokens: _containers.RepeatedCompositeFieldContainer[NewToken]
    revoke_tokens: _containers.RepeatedScalarFieldContainer[str]
    add_identities: _containers.RepeatedScalarFieldContainer[str]
    revoke_identities: _containers.RepeatedScalarFieldContainer[str]
    quota: Quota
    routes: RouteAction
    def __init__(self, name: _Optional[str] = ..., grant: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., revoke: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., add_tokens: _Optional[_Iterable[_Union[NewToken, _Mapping]]] = ..., revoke_tokens: _Optional[_Iterable[str]] = ..., add_identities: _Optional[_Iterable[str]] = ..., revoke_identities: _Optional[_Iterable[str]] = ..., quota: _Optional[_Union[Quota, _Mapping]] = ..., routes: _Optional[_Union[RouteAction, str]] = ...) -> None: ...

class AlterUserResponse(_message.Message):
    __slots__ = ("user", "routes")
    USER_FIELD_NUMBER: _ClassVar[int]
    ROUTES_FIELD_NUMBER: _ClassVar[int]
    user: User
    routes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, user: _Optional[_Union[User, _Mapping]] = ..., routes: _Optional[_Iterable[str]] = ...) -> None: ...

class DeleteUserRequest(_message.Message):
    __slots__ = ("name", "routes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROUTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    routes: RouteAction
    def __init__(self, name: _Optional[str] = ..., routes: _Optional[_Union[RouteAction, str]] = ...) -> None: ...

class DeleteUserResponse(_message.Message):
    __slots__ = ("routes",)
    ROUTES_FIELD_NUMBER: _ClassVar[int]
    routes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, routes: _Optional[_Iterable[str]] = ...) -> None: ...
