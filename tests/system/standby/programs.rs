//! The programs that the tests run.
//!
//! Each program sends numbered messages and receives them again. It prints `sent NAME-NUMBER` after
//! an acknowledgement, and `got NAME-NUMBER` for each delivery.

use crate::sdk::{BUILD_JAVA, RUN_JAVA, RUN_TYPESCRIPT};

/// A client, with its scripts to build and to run it.
#[derive(Clone, Copy)]
pub(super) struct Program {
    pub(super) name: &'static str,
    pub(super) build: &'static str,
    pub(super) run: &'static str,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The driver of a library's conformance test, which uses the topic `orders`.
    Library,
    /// A program that uses the topic with its name.
    Stream,
    /// Like a stream, but the numbers come from the topic `numbers`, and each one is sent in a
    /// transaction with its offset.
    Transform,
    /// A program that declares its own queue.
    Queue,
}

const fn python(name: &'static str, kind: Kind) -> Program {
    Program { name, build: "", run: r#"exec python "$SOURCES/clients.py" "$NAME""#, kind }
}

const fn node(name: &'static str) -> Program {
    Program { name, build: "", run: r#"exec node "$SOURCES/clients.js""#, kind: Kind::Stream }
}

const fn go(name: &'static str) -> Program {
    Program {
        name,
        build: r#"go build -C "$ROOT/tests/tools" -o "$BUILD/client" "$SOURCES/$NAME.go""#,
        run: "exec ./client",
        kind: Kind::Stream,
    }
}

pub(super) const CONFLUENT: Program = python("confluent", Kind::Stream);
pub(super) const CONFLUENT_ONCE: Program = python("confluent_once", Kind::Transform);
pub(super) const KAFKAJS: Program = node("kafkajs");

/// The clients of all protocols that need no long build.
pub(super) const USUAL: [Program; 11] = [
    Program { name: "java_library", build: BUILD_JAVA, run: RUN_JAVA, kind: Kind::Library },
    Program {
        name: "rust",
        build: "",
        run: r#"exec "$(dirname "$SERVER_PROGRAM")/examples/driver" "$@""#,
        kind: Kind::Library,
    },
    Program {
        name: "python",
        build: "",
        run: r#"PYTHONPATH=$ROOT/src/sdk/python exec python "$SOURCES/../sdk/driver.py" "$@""#,
        kind: Kind::Library,
    },
    Program {
        name: "go",
        build: r#"go build -C "$ROOT/src/sdk/go" -o "$BUILD/driver" "$SOURCES/../sdk/driver.go""#,
        run: r#"exec ./driver "$@""#,
        kind: Kind::Library,
    },
    Program { name: "typescript", build: "", run: RUN_TYPESCRIPT, kind: Kind::Library },
    go("franz"),
    CONFLUENT,
    CONFLUENT_ONCE,
    python("pika", Kind::Queue),
    python("celery", Kind::Queue),
    python("boto3", Kind::Queue),
];

pub(super) const JAVA_ONCE: Program = Program {
    name: "java",
    build: r#"
        cp "$SOURCES/../kafka/java/pom.xml" .
        test -e libs || mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        javac -d classes -cp 'libs/*' "$SOURCES/Transactions.java"
    "#,
    run: "exec java -Xmx128m -XX:TieredStopAtLevel=1 -cp 'libs/*:classes' Transactions",
    kind: Kind::Transform,
};

pub(super) const ALL_OF_KAFKA: [Program; 10] = [
    JAVA_ONCE,
    CONFLUENT,
    CONFLUENT_ONCE,
    python("kafka_python", Kind::Stream),
    Program {
        name: "aiokafka",
        build: "test -e aiokafka || python -m pip install --quiet --target . aiokafka==0.15.0",
        run: r#"PYTHONPATH=. exec python "$SOURCES/clients.py" "$NAME""#,
        kind: Kind::Stream,
    },
    KAFKAJS,
    node("platformatic"),
    go("franz"),
    go("sarama"),
    go("segmentio"),
];
