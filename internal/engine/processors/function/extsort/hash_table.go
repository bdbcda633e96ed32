package extsort

import (
	"encoding/binary"
	"unsafe"
)

const (
	// initialSlotCount and initialEntryCapacity are the sizes of a new table.
	initialSlotCount     = 1 << 10
	initialEntryCapacity = 1 << 9
	// slotBytes is the size of a slot.
	slotBytes = 8
)

// hashTable maps each key to one value, using open addressing with linear probing. It replaces a Go map because its
// memory use must be known exactly, and because its entries can be sorted in place.
//
// A slot refers to an entry. The entry holds the first 8 bytes of its key, and keySuffixArena holds the remaining
// bytes. Updating a key allocates nothing, and usually touches two cache lines. The table never grows by itself: tryAdd
// fails, and the owner chooses between tryGrow and spilling.
type hashTable[V any] struct {
	// Each slot holds a hash in its upper half, and the entry's index plus one in its lower half. A slot of 0 is
	// free. The number of slots is a power of two.
	slots          []uint64
	slotIndexMask  uint32
	entries        []entry[V]
	keySuffixArena []byte // the bytes of keys after their prefix
	valueHeapBytes int    // the size in bytes of the memory that the values point to

	combine           func(a, b V) V
	estimateHeapBytes func(V) int
}

// entry is a key and its value.
type entry[V any] struct {
	keyPrefix       uint64
	keySuffixOffset uint32 // the offset in hashTable.keySuffixArena of the key's remaining bytes
	keyLength       uint32 // the key's length
	value           V
}

func newHashTable[V any](o Options[V]) *hashTable[V] {
	return &hashTable[V]{
		slots: make([]uint64, initialSlotCount), slotIndexMask: initialSlotCount - 1,
		entries: make([]entry[V], 0, initialEntryCapacity),
		combine: o.Combine, estimateHeapBytes: o.Codec.EstimateHeapBytes,
	}
}

// tryAdd combines a value with the existing value for its key. It returns false if the key is new and the table is
// full.
func (t *hashTable[V]) tryAdd(key string, value V) bool {
	prefix := keyPrefix(key)
	hash := hashKey(prefix, key)
	for i := hash & t.slotIndexMask; ; i = (i + 1) & t.slotIndexMask {
		slot := t.slots[i]
		if slot == 0 {
			return t.tryInsert(i, hash, prefix, key, value)
		}
		if uint32(slot>>32) != hash {
			continue
		}
		e := &t.entries[uint32(slot)-1]
		if e.keyPrefix == prefix && t.hasSameKeySuffix(e, key) {
			t.combineIntoEntry(e, value)
			return true
		}
	}
}

func (t *hashTable[V]) hasSameKeySuffix(e *entry[V], key string) bool {
	if int(e.keyLength) != len(key) {
		return false
	}
	return len(key) <= keyPrefixBytes ||
		unsafeString(t.keySuffixArena[e.keySuffixOffset:][:len(key)-keyPrefixBytes]) == key[keyPrefixBytes:]
}

func (t *hashTable[V]) combineIntoEntry(e *entry[V], value V) {
	if t.estimateHeapBytes == nil {
		e.value = t.combine(e.value, value)
		return
	}
	before := t.estimateHeapBytes(e.value)
	e.value = t.combine(e.value, value)
	t.valueHeapBytes += t.estimateHeapBytes(e.value) - before
}

// tryInsert adds a new key at the free slot i. It returns false if the entries or the arena have no capacity left.
func (t *hashTable[V]) tryInsert(i, hash uint32, prefix uint64, key string, value V) bool {
	rest := max(len(key)-keyPrefixBytes, 0)
	if len(t.entries) == cap(t.entries) || len(t.keySuffixArena)+rest > cap(t.keySuffixArena) {
		return false
	}

	t.entries = append(t.entries, entry[V]{prefix, uint32(len(t.keySuffixArena)), uint32(len(key)), value})
	if rest > 0 {
		t.keySuffixArena = append(t.keySuffixArena, key[keyPrefixBytes:]...)
	}
	if t.estimateHeapBytes != nil {
		t.valueHeapBytes += t.estimateHeapBytes(value)
	}
	t.slots[i] = uint64(hash)<<32 | uint64(len(t.entries))
	return true
}

// memoryBytes returns the table's memory use.
func (t *hashTable[V]) memoryBytes() int {
	return len(t.slots)*slotBytes + cap(t.entries)*entryBytes[V]() + cap(t.keySuffixArena) + t.valueHeapBytes
}

func entryBytes[V any]() int { return int(unsafe.Sizeof(entry[V]{})) }

// tryGrow makes room for one more key of the given length. It returns false if the table would then exceed limit. An
// empty table ignores the limit, so that even a huge key can be added.
func (t *hashTable[V]) tryGrow(keyLength, limit int) bool {
	entries := cap(t.entries)
	arena := cap(t.keySuffixArena)
	slots := len(t.slots)
	if len(t.entries) == entries {
		entries = nextCapacity(entries)
	}
	if rest := max(keyLength-keyPrefixBytes, 0); len(t.keySuffixArena)+rest > arena {
		arena = max(nextCapacity(arena), len(t.keySuffixArena)+rest, 4<<10)
	}
	if entries > slots-slots/4 { // keep the load factor at 75 % or less
		slots *= 2
	}

	after := slots*slotBytes + entries*entryBytes[V]() + arena + t.valueHeapBytes
	overflowsUint32 := int64(entries) >= 1<<32-1 || int64(arena) >= 1<<32
	exceedsLimit := after > limit && len(t.entries) > 0
	if overflowsUint32 || exceedsLimit {
		return false
	}
	t.resize(entries, arena, slots)
	return true
}

// nextCapacity doubles a small capacity, and grows a large one by half.
func nextCapacity(n int) int {
	if n < 1<<20 {
		return n * 2
	}
	return n + n/2
}

func (t *hashTable[V]) resize(entries, arena, slots int) {
	if entries > cap(t.entries) {
		t.entries = append(make([]entry[V], 0, entries), t.entries...)
	}
	if arena > cap(t.keySuffixArena) {
		t.keySuffixArena = append(make([]byte, 0, arena), t.keySuffixArena...)
	}
	if slots > len(t.slots) {
		t.rehash(slots)
	}
}

func (t *hashTable[V]) rehash(slots int) {
	old := t.slots
	t.slots = make([]uint64, slots)
	t.slotIndexMask = uint32(slots - 1)

	for _, slot := range old {
		if slot == 0 {
			continue
		}
		i := uint32(slot>>32) & t.slotIndexMask
		for t.slots[i] != 0 {
			i = (i + 1) & t.slotIndexMask
		}
		t.slots[i] = slot
	}
}

// reset empties the table and keeps its memory.
func (t *hashTable[V]) reset() {
	clear(t.slots)
	clear(t.entries)
	t.entries = t.entries[:0]
	t.keySuffixArena = t.keySuffixArena[:0]
	t.valueHeapBytes = 0
}

// appendKey appends an entry's full key to a buffer.
func (t *hashTable[V]) appendKey(to []byte, e *entry[V]) []byte {
	if e.keyLength >= keyPrefixBytes {
		to = binary.BigEndian.AppendUint64(to, e.keyPrefix)
		return append(to, t.keySuffixArena[e.keySuffixOffset:][:e.keyLength-keyPrefixBytes]...)
	}
	var head [keyPrefixBytes]byte
	binary.BigEndian.PutUint64(head[:], e.keyPrefix)
	return append(to, head[:e.keyLength]...)
}
