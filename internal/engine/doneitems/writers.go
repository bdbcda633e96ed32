package doneitems

import (
	"bytes"
	"maps"
	"slices"
)

// Writers knows which record each named output belongs to. Two records may need the same name, as after an edit of a
// column that the name doesn't use.
type Writers struct {
	keys   map[hash]hash // by the hash of the output's name
	hasher hasher
}

// NewWriters decodes KnownValues.writers.
func NewWriters(encoded []byte) *Writers {
	w := &Writers{keys: map[hash]hash{}}
	for ; len(encoded) >= 2*hashBytes; encoded = encoded[2*hashBytes:] {
		w.keys[hash(encoded)] = hash(encoded[hashBytes:])
	}
	return w
}

// Find reports whether an output belongs to any record, and whether that record has the given key.
func (w *Writers) Find(name string, key []string) (isKnown, isOwn bool) {
	writer, isKnown := w.keys[w.hasher.of([]string{name})]
	return isKnown, isKnown && writer == w.hasher.of(key)
}

// Set gives an output to the record with a key.
func (w *Writers) Set(name string, key []string) {
	w.keys[w.hasher.of([]string{name})] = w.hasher.of(key)
}

// Forget makes an output belong to no record.
func (w *Writers) Forget(name string) { delete(w.keys, w.hasher.of([]string{name})) }

// Encode returns KnownValues.writers.
func (w *Writers) Encode() (encoded []byte) {
	for _, name := range slices.SortedFunc(maps.Keys(w.keys), func(a, b hash) int { return bytes.Compare(a[:], b[:]) }) {
		key := w.keys[name]
		encoded = append(append(encoded, name[:]...), key[:]...)
	}
	return encoded
}
