# Rules for the API files. Run `buf lint` in this directory.
version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore_only:
    # The zero value of `OpenRecordKind` is stored, and has a meaning.
    ENUM_ZERO_VALUE_SUFFIX:
      - quipu/internal/v1/group.proto
