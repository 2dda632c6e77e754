from quipu.v1 import access_pb2 as _access_pb2
from quipu.v1 import exchange_pb2 as _exchange_pb2
from quipu.v1 import group_pb2 as _group_pb2
from quipu.v1 import link_pb2 as _link_pb2
from quipu.v1 import topic_pb2 as _topic_pb2
from quipu.v1 import user_pb2 as _user_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LossKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOSS_KIND_UNSPECIFIED: _ClassVar[LossKind]
    LOSS_KIND_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_RECORDS_BY_AGE: _ClassVar[LossKind]
    LOSS_KIND_RECORDS_BY_SIZE: _ClassVar[LossKind]
    LOSS_KIND_CONSUMED_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_UNREAD_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_REPLACED_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_TOMBSTONES: _ClassVar[LossKind]
    LOSS_KIND_UNCOPIED_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_WAITING_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_REPEATED_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_UNFINISHED_RECORDS: _ClassVar[LossKind]
    LOSS_KIND_DEAD_LETTERS: _ClassVar[LossKind]
    LOSS_KIND_GROUP: _ClassVar[LossKind]
    LOSS_KIND_READERS: _ClassVar[LossKind]
    LOSS_KIND_ROUTES: _ClassVar[LossKind]
    LOSS_KIND_ACCESS: _ClassVar[LossKind]
LOSS_KIND_UNSPECIFIED: LossKind
LOSS_KIND_RECORDS: LossKind
LOSS_KIND_RECORDS_BY_AGE: LossKind
LOSS_KIND_RECORDS_BY_SIZE: LossKind
LOSS_KIND_CONSUMED_RECORDS: LossKind
LOSS_KIND_UNREAD_RECORDS: LossKind
LOSS_KIND_REPLACED_RECORDS: LossKind
LOSS_KIND_TOMBSTONES: LossKind
LOSS_KIND_UNCOPIED_RECORDS: LossKind
LOSS_KIND_WAITING_RECORDS: LossKind
LOSS_KIND_REPEATED_RECORDS: LossKind
LOSS_KIND_UNFINISHED_RECORDS: LossKind
LOSS_KIND_DEAD_LETTERS: LossKind
LOSS_KIND_GROUP: LossKind
LOSS_KIND_READERS: LossKind
LOSS_KIND_ROUTES: LossKind
LOSS_KIND_ACCESS: LossKind

class Change(_message.Message):
    __slots__ = ("alter_topic", "delete_topic", "delete_records", "delete_all_records", "alter_group", "subscribe", "unsubscribe", "reset_offsets", "delete_group", "unbind", "delete_exchange", "alter_user", "delete_user", "delete_link", "create_group")
    ALTER_TOPIC_FIELD_NUMBER: _ClassVar[int]
    DELETE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    DELETE_RECORDS_FIELD_NUMBER: _ClassVar[int]
    DELETE_ALL_RECORDS_FIELD_NUMBER: _ClassVar[int]
    ALTER_GROUP_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    UNSUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    RESET_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    DELETE_GROUP_FIELD_NUMBER: _ClassVar[int]
    UNBIND_FIELD_NUMBER: _ClassVar[int]
    DELETE_EXCHANGE_FIELD_NUMBER: _ClassVar[int]
    ALTER_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_LINK_FIELD_NUMBER: _ClassVar[int]
    CREATE_GROUP_FIELD_NUMBER: _ClassVar[int]
    alter_topic: _topic_pb2.AlterTopicRequest
    delete_topic: _topic_pb2.DeleteTopicRequest
    delete_records: _topic_pb2.DeleteRecordsRequest
    delete_all_records: _topic_pb2.DeleteAllRecordsRequest
    alter_group: _group_pb2.AlterGroupRequest
    subscribe: _group_pb2.SubscribeRequest
    unsubscribe: _group_pb2.UnsubscribeRequest
    reset_offsets: _group_pb2.ResetOffsetsRequest
    delete_group: _group_pb2.DeleteGroupRequest
    unbind: _exchange_pb2.UnbindRequest
    delete_exchange: _exchange_pb2.DeleteExchangeRequest
    alter_user: _user_pb2.AlterUserRequest
    delete_user: _user_pb2.DeleteUserRequest
    delete_link: _link_pb2.DeleteLinkRequest
    create_group: _group_pb2.CreateGroupRequest
    def __init__(self, alter_topic: _Optional[_Union[_topic_pb2.AlterTopicRequest, _Mapping]] = ..., delete_topic: _Optional[_Union[_topic_pb2.DeleteTopicRequest, _Mapping]] = ..., delete_records: _Optional[_Union[_topic_pb2.DeleteRecordsRequest, _Mapping]] = ..., delete_all_records: _Optional[_Union[_topic_pb2.DeleteAllRecordsRequest, _Mapping]] = ..., alter_group: _Optional[_Union[_group_pb2.AlterGroupRequest, _Mapping]] = ..., subscribe: _Optional[_Union[_group_pb2.SubscribeRequest, _Mapping]] = ..., unsubscribe: _Optional[_Union[_group_pb2.UnsubscribeRequest, _Mapping]] = ..., reset_offsets: _Optional[_Union[_group_pb2.ResetOffsetsRequest, _Mapping]] = ..., delete_group: _Optional[_Union[_group_pb2.DeleteGroupRequest, _Mapping]] = ..., unbind: _Optional[_Union[_exchange_pb2.UnbindRequest, _Mapping]] = ..., delete_exchange: _Optional[_Union[_exchange_pb2.DeleteExchangeRequest, _Mapping]] = ..., alter_user: _Optional[_Union[_user_pb2.AlterUserRequest, _Mapping]] = ..., delete_user: _Optional[_Union[_user_pb2.DeleteUserRequest, _Mapping]] = ..., delete_link: _Optional[_Union[_link_pb2.DeleteLinkRequest, _Mapping]] = ..., create_group: _Optional[_Union[_group_pb2.CreateGroupRequest, _Mapping]] = ...) -> None: ...

class Loss(_message.Message):
    __slots__ = ("kind", "object", "id", "count", "description")
    KIND_FIELD_NUMBER: _ClassVar[int]
    OBJECT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    kind: LossKind
    object: str
    id: str
    count: int
    description: str
    def __init__(self, kind: _Optional[_Union[LossKind, str]] = ..., object: _Optional[str] = ..., id: _Optional[str] = ..., count: _Optional[int] = ..., description: _Optional[str] = ...) -> None: ...

class PlanChangeRequest(_message.Message):
    __slots__ = ("change",)
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    change: Change
    def __init__(self, change: _Optional[_Union[Change, _Mapping]] = ...) -> None: ...

class PlanChangeResponse(_message.Message):
    __slots__ = ("losses",)
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    losses: _containers.RepeatedCompositeFieldContainer[Loss]
    def __init__(self, losses: _Optional[_Iterable[_Union[Loss, _Mapping]]] = ...) -> None: ...

class ApplyChangeRequest(_message.Message):
    __slots__ = ("change", "accepted")
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    change: Change
    accepted: _containers.RepeatedCompositeFieldContainer[Loss]
    def __init__(self, change: _Optional[_Union[Change, _Mapping]] = ..., accepted: _Optional[_Iterable[_Union[Loss, _Mapping]]] = ...) -> None: ...

class ApplyChangeResponse(_message.Message):
    __slots__ = ("alter_topic", "delete_topic", "delete_records", "delete_all_records", "alter_group", "subscribe", "unsubscribe", "reset_offsets", "delete_group", "unbind", "delete_exchange", "alter_user", "delete_user", "delete_link", "create_group")
    ALTER_TOPIC_FIELD_NUMBER: _ClassVar[int]
    DELETE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    DELETE_RECORDS_FIELD_NUMBER: _ClassVar[int]
    DELETE_ALL_RECORDS_FIELD_NUMBER: _ClassVar[int]
    ALTER_GROUP_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    UNSUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    RESET_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    DELETE_GROUP_FIELD_NUMBER: _ClassVar[int]
    UNBIND_FIELD_NUMBER: _ClassVar[int]
    DELETE_EXCHANGE_FIELD_NUMBER: _ClassVar[int]
    ALTER_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_LINK_FIELD_NUMBER: _ClassVar[int]
    CREATE_GROUP_FIELD_NUMBER: _ClassVar[int]
    alter_topic: _topic_pb2.AlterTopicResponse
    delete_topic: _topic_pb2.DeleteTopicResponse
    delete_records: _topic_pb2.DeleteRecordsResponse
    delete_all_records: _topic_pb2.DeleteAllRecordsResponse
    alter_group: _group_pb2.AlterGroupResponse
    subscribe: _group_pb2.SubscribeResponse
    unsubscribe: _group_pb2.UnsubscribeResponse
    reset_offsets: _group_pb2.ResetOffsetsResponse
    delete_group: _group_pb2.DeleteGroupResponse
    unbind: _exchange_pb2.UnbindResponse
    delete_exchange: _exchange_pb2.DeleteExchangeResponse
    alter_user: _user_pb2.AlterUserResponse
    delete_user: _user_pb2.DeleteUserResponse
    delete_link: _link_pb2.DeleteLinkResponse
    create_group: _group_pb2.CreateGroupResponse
    def __init__(self, alter_topic: _Optional[_Union[_topic_pb2.AlterTopicResponse, _Mapping]] = ..., delete_topic: _Optional[_Union[_topic_pb2.DeleteTopicResponse, _Mapping]] = ..., delete_records: _Optional[_Union[_topic_pb2.DeleteRecordsResponse, _Mapping]] = ..., delete_all_records: _Optional[_Union[_topic_pb2.DeleteAllRecordsResponse, _Mapping]] = ..., alter_group: _Optional[_Union[_group_pb2.AlterGroupResponse, _Mapping]] = ..., subscribe: _Optional[_Union[_group_pb2.SubscribeResponse, _Mapping]] = ..., unsubscribe: _Optional[_Union[_group_pb2.UnsubscribeResponse, _Mapping]] = ..., reset_offsets: _Optional[_Union[_group_pb2.ResetOffsetsResponse, _Mapping]] = ..., delete_group: _Optional[_Union[_group_pb2.DeleteGroupResponse, _Mapping]] = ..., unbind: _Optional[_Union[_exchange_pb2.UnbindResponse, _Mapping]] = ..., delete_exchange: _Optional[_Union[_exchange_pb2.DeleteExchangeResponse, _Mapping]] = ..., alter_user: _Optional[_Union[_user_pb2.AlterUserResponse, _Mapping]] = ..., delete_user: _Optional[_Union[_user_pb2.DeleteUserResponse, _Mapping]] = ..., delete_link: _Optional[_Union[_link_pb2.DeleteLinkResponse, _Mapping]] = ..., create_group: _Optional[_Union[_group_pb2.CreateGroupResponse, _Mapping]] = ...) -> None: ...

class ListDefinitionsRequest(_message.Message):
    __slots__ = ("page_token",)
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    def __init__(self, page_token: _Optional[str] = ...) -> None: ...

class TopicDefinition(_message.Message):
    __slots__ = ("name", "partition_count", "replication_factor", "has_default_replicas", "config", "owner", "link")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    HAS_DEFAULT_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    LINK_FIELD_NUMBER: _ClassVar[int]
    name: str
    partition_count: int
    replication_factor: int
    has_default_replicas: bool
    config: _containers.ScalarMap[str, str]
    owner: str
    link: str
    def __init__(self, name: _Optional[str] = ..., partition_count: _Optional[int] = ..., replication_factor: _Optional[int] = ..., has_default_replicas: _Optional[bool] = ..., config: _Optional[_Mapping[str, str]] = ..., owner: _Optional[str] = ..., link: _Optional[str] = ...) -> None: ...

class ListDefinitionsResponse(_message.Message):
    __slots__ = ("topics", "groups", "next_page_token", "user")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[TopicDefinition]
    groups: _containers.RepeatedCompositeFieldContainer[_group_pb2.Group]
    next_page_token: str
    user: str
    def __init__(self, topics: _Optional[_Iterable[_Union[TopicDefinition, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[_group_pb2.Group, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., user: _Optional[str] = ...) -> None: ...

class CreateAmqpQueueRequest(_message.Message):
    __slots__ = ("name", "declaration", "own_topic")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DECLARATION_FIELD_NUMBER: _ClassVar[int]
    OWN_TOPIC_FIELD_NUMBER: _ClassVar[int]
    name: str
    declaration: _group_pb2.Declaration
    own_topic: _group_pb2.OwnTopic
    def __init__(self, name: _Optional[str] = ..., declaration: _Optional[_Union[_group_pb2.Declaration, _Mapping]] = ..., own_topic: _Optional[_Union[_group_pb2.OwnTopic, _Mapping]] = ...) -> None: ...

class CreateAmqpQueueResponse(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: _group_pb2.Group
    def __init__(self, group: _Optional[_Union[_group_pb2.Group, _Mapping]] = ...) -> None: ...
