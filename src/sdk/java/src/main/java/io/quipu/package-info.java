/**
 * The client library of the Quipu log server. Begin with {@link io.quipu.Client}.
 *
 * <p>Calls block, and throw the unchecked {@link io.quipu.QuipuException}. The package {@code
 * io.quipu.v1} contains the generated messages and stubs of the API.
 */
package io.quipu;
