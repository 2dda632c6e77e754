//! The messages that change users: access control lists, quotas and SCRAM credentials. The number
//! behind the name of a request is its key.

use super::describe::QuotaEntity;
use crate::codec::{Bytes, Malformed, Reader, Value, Writer, messages};

/// The request of DescribeAcls has the fields of a filter.
pub type DescribeAclsRequest = AclFilter;

messages! {
    // DescribeAclsRequest 29: versions 0 to 3, flexible from 2.
    AclFilter {
        resource_type: i8 = ..; 1,
        resource_name: Option<String> = ..,
        pattern_type: i8 = 1..; 3,
        principal: Option<String> = ..,
        host: Option<String> = ..,
        operation: i8 = ..; 1,
        permission_type: i8 = ..; 1,
    }
    // DescribeAclsResponse 29: versions 0 to 3, flexible from 2.
    DescribeAclsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        resources: Vec<AclResource> = ..,
    }
    AclResource {
        resource_type: i8 = ..,
        resource_name: String = ..,
        pattern_type: i8 = 1..; 3,
        acls: Vec<Acl> = ..,
    }
    Acl {
        principal: String = ..,
        host: String = ..,
        operation: i8 = ..,
        permission_type: i8 = ..,
    }
    // CreateAclsRequest 30: versions 0 to 3, flexible from 2.
    CreateAclsRequest {
        creations: Vec<AclCreation> = ..,
    }
    AclCreation {
        resource_type: i8 = ..,
        resource_name: String = ..,
        pattern_type: i8 = 1..; 3,
        principal: String = ..,
        host: String = ..,
        operation: i8 = ..,
        permission_type: i8 = ..,
    }
    // CreateAclsResponse 30: versions 0 to 3, flexible from 2.
    CreateAclsResponse {
        throttle_time_ms: i32 = ..,
        results: Vec<CreateAclsResult> = ..,
    }
    CreateAclsResult {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
    // DeleteAclsRequest 31: versions 0 to 3, flexible from 2.
    DeleteAclsRequest {
        filters: Vec<AclFilter> = ..,
    }
    // DeleteAclsResponse 31: versions 0 to 3, flexible from 2.
    DeleteAclsResponse {
        throttle_time_ms: i32 = ..,
        filter_results: Vec<DeleteAclsResult> = ..,
    }
    DeleteAclsResult {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        matching_acls: Vec<DeletedAcl> = ..,
    }
    DeletedAcl {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        resource_type: i8 = ..,
        resource_name: String = ..,
        pattern_type: i8 = 1..; 3,
        principal: String = ..,
        host: String = ..,
        operation: i8 = ..,
        permission_type: i8 = ..,
    }
    // AlterClientQuotasRequest 49: versions 0 to 1, flexible from 1.
    AlterClientQuotasRequest {
        entries: Vec<QuotaChanges> = ..,
        validate_only: bool = ..,
    }
    QuotaChanges {
        entity: Vec<QuotaEntity> = ..,
        ops: Vec<QuotaChange> = ..,
    }
    QuotaChange {
        key: String = ..,
        value: f64 = ..,
        remove: bool = ..,
    }
    // AlterClientQuotasResponse 49: versions 0 to 1, flexible from 1.
    AlterClientQuotasResponse {
        throttle_time_ms: i32 = ..,
        entries: Vec<QuotaResult> = ..,
    }
    QuotaResult {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        entity: Vec<QuotaEntity> = ..,
    }
    // AlterUserScramCredentialsRequest 51: version 0, flexible.
    AlterUserScramCredentialsRequest {
        deletions: Vec<ScramDeletion> = ..,
        upsertions: Vec<ScramUpsertion> = ..,
    }
    ScramDeletion {
        name: String = ..,
        mechanism: i8 = ..,
    }
    ScramUpsertion {
        name: String = ..,
        mechanism: i8 = ..,
        iterations: i32 = ..,
        salt: Bytes = ..,
        salted_password: Bytes = ..,
    }
    // AlterUserScramCredentialsResponse 51: version 0, flexible.
    AlterUserScramCredentialsResponse {
        throttle_time_ms: i32 = ..,
        results: Vec<ScramResult> = ..,
    }
    ScramResult {
        user: String = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
}
