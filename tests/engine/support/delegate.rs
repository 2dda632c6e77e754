//! A macro for file systems that change only some methods of another file system.

/// Implements methods that call the same method of the field `$inner`.
#[macro_export]
macro_rules! delegate {
    ($inner:tt: $(fn $name:ident(&self $(, $arg:ident: $type:ty)*) -> $result:ty;)*) => {
        $(fn $name(&self $(, $arg: $type)*) -> $result {
            self.$inner.$name($($arg),*)
        })*
    };
}
