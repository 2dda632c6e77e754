// Creates the tokens of users. The cluster receives only their hashes.

/** @param {...ArrayBuffer} parts */
const base64 = (...parts) =>
  btoa(String.fromCharCode(...parts.flatMap(part => [...new Uint8Array(part)])))
/** @param {Uint8Array} bytes */
const hex = bytes => [...bytes].map(byte => byte.toString(16).padStart(2, '0')).join('')
/** @param {string} text */
const utf8 = text => new TextEncoder().encode(text)

/** @param {number} bytes */
export const randomHex = bytes => hex(crypto.getRandomValues(new Uint8Array(bytes)))

/**
 * Returns the keys of SCRAM for a token, as `NewToken` in user.proto describes them.
 * @type {(user: string, token: string, hash: string, bits: number) => Promise<string>}
 */
async function scramKeys(user, token, hash, bits) {
  const { subtle } = crypto
  const password = await subtle.importKey('raw', utf8(token), 'PBKDF2', false, ['deriveBits'])
  const salted = await subtle.deriveBits(
    { name: 'PBKDF2', hash, salt: utf8(`quipu_${user}`), iterations: 4096 }, password, bits)
  const key = await subtle.importKey('raw', salted, { name: 'HMAC', hash }, false, ['sign'])
  /** @param {string} text */
  const sign = text => subtle.sign('HMAC', key, utf8(text))
  return base64(await subtle.digest(hash, await sign('Client Key')), await sign('Server Key'))
}

/**
 * Returns the token of a user for 32 random digits, with its id and its hashes.
 * @param {string} user
 * @param {string} digits
 */
export async function tokenOf(user, digits) {
  if (!crypto.subtle) {
    throw new Error('A page without TLS cannot create tokens. Use https, or `quipu user token`.')
  }
  const token = `quipu_${user}_${digits}`
  const digest = await crypto.subtle.digest('SHA-256', utf8(token))
  const hashes = {
    sha256: base64(digest),
    scram_sha256: await scramKeys(user, token, 'SHA-256', 256),
    scram_sha512: await scramKeys(user, token, 'SHA-512', 512),
  }
  return { token, id: hex(new Uint8Array(digest, 0, 4)), hashes }
}
