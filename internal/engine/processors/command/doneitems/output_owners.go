package doneitems

import (
	"bytes"
	"maps"
	"slices"
)

// OutputOwners tracks which record each named output belongs to. Two records may need the same name, as after an edit
// of a column that the name doesn't use.
type OutputOwners struct {
	ownerKeysByName map[keyHash]keyHash // by the hash of the output's name
	hasher          keyHasher
}

// DecodeOutputOwners decodes the result of Encode, which the bookmark stores as KnownValues.writers.
func DecodeOutputOwners(encoded []byte) *OutputOwners {
	owners := &OutputOwners{ownerKeysByName: map[keyHash]keyHash{}}
	for ; len(encoded) >= 2*hashBytes; encoded = encoded[2*hashBytes:] {
		owners.ownerKeysByName[keyHash(encoded)] = keyHash(encoded[hashBytes:])
	}
	return owners
}

// LookupOwner reports whether an output belongs to any record, and whether that record has the given key.
func (o *OutputOwners) LookupOwner(name string, key []string) (isKnown, isOwn bool) {
	owner, isKnown := o.ownerKeysByName[o.hasher.hashKey([]string{name})]
	return isKnown, isKnown && owner == o.hasher.hashKey(key)
}

// SetOwner assigns an output to the record with the given key.
func (o *OutputOwners) SetOwner(name string, key []string) {
	o.ownerKeysByName[o.hasher.hashKey([]string{name})] = o.hasher.hashKey(key)
}

// RemoveOwner makes an output belong to no record.
func (o *OutputOwners) RemoveOwner(name string) {
	delete(o.ownerKeysByName, o.hasher.hashKey([]string{name}))
}

// Encode returns pairs of hashes, each of an output's name and its owner's key. They are sorted, so that the result is
// deterministic.
func (o *OutputOwners) Encode() (encoded []byte) {
	for _, name := range slices.SortedFunc(maps.Keys(o.ownerKeysByName), func(a, b keyHash) int { return bytes.Compare(a[:], b[:]) }) {
		key := o.ownerKeysByName[name]
		encoded = append(append(encoded, name[:]...), key[:]...)
	}
	return encoded
}
