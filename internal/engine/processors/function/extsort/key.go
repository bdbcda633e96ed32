package extsort

import (
	"bytes"
	"encoding/binary"
	"hash/maphash"
	"math/bits"
	"unsafe"
)

// Key is the constraint for key types. Strings sort by their bytes.
type Key interface {
	~string | ~int | ~int8 | ~int16 | ~int32 | ~int64 |
		~uint | ~uint8 | ~uint16 | ~uint32 | ~uint64
}

// keyPrefixBytes is the length of the key prefix that is compared as one number.
const keyPrefixBytes = 8

// keyPrefix returns a key's first 8 bytes as a big-endian number. A short key is padded with zeros. Keys with different
// prefixes therefore compare like their prefixes. The function avoids a loop and a copy, because it runs for every
// emitted value.
func keyPrefix(key string) uint64 {
	n := len(key)
	p := unsafe.StringData(key)
	switch {
	case n >= 8:
		return binary.BigEndian.Uint64(unsafe.Slice(p, 8))
	case n >= 4:
		// Read the first and the last four bytes, which overlap. The shift drops the bytes that high already contains.
		b := unsafe.Slice(p, n)
		high := binary.BigEndian.Uint32(b)
		low := binary.BigEndian.Uint32(b[n-4:])
		return uint64(high)<<32 | uint64(low<<(64-8*uint(n)))
	case n == 0:
		return 0
	}
	// The key has 1 to 3 bytes here, so its first, middle and last byte cover all of it.
	b := unsafe.Slice(p, n)
	return uint64(b[0])<<56 | uint64(b[n>>1])<<(56-8*uint(n>>1)) | uint64(b[n-1])<<(64-8*uint(n))
}

// The hash seeds are random for each process, so that an attacker can't make keys collide.
var (
	longKeyHashSeed  = maphash.MakeSeed()
	shortKeyHashSeed = [2]uint64{maphash.Bytes(longKeyHashSeed, nil) | 1, maphash.Bytes(maphash.MakeSeed(), nil)}
)

// hashKey hashes a key. The prefix argument must be keyPrefix(key).
func hashKey(prefix uint64, key string) uint32 {
	if len(key) > keyPrefixBytes {
		return uint32(maphash.String(longKeyHashSeed, key))
	}

	// A short key is its prefix, so one wide multiplication suffices, as in wyhash. The length distinguishes "a" from
	// "a\x00", and is shifted to keep the multiplier odd.
	high, low := bits.Mul64(prefix^shortKeyHashSeed[1], shortKeyHashSeed[0]+uint64(len(key))<<1)
	return uint32(high ^ low)
}

// compareKeySuffixes compares two keys whose prefixes are equal.
func compareKeySuffixes(a, b []byte) int {
	if len(a) <= keyPrefixBytes || len(b) <= keyPrefixBytes {
		return len(a) - len(b) // one key is a prefix of the other
	}
	return bytes.Compare(a[keyPrefixBytes:], b[keyPrefixBytes:])
}

// unsafeString converts bytes to a string without copying.
func unsafeString(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }
