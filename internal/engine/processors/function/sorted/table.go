package sorted

import (
	"encoding/binary"
	"unsafe"
)

const (
	// firstSlots and firstEntries are the sizes of a new table.
	firstSlots   = 1 << 10
	firstEntries = 1 << 9
	// slotBytes is the size of a slot.
	slotBytes = 8
)

// table is a hash table with one value per key. An entry holds the first 8 bytes of its key, and the field arena
// holds the remaining bytes. Updating a key allocates nothing, and usually touches two cache lines.
type table[V any] struct {
	// Each slot holds a hash in its upper half, and the entry's index plus one in its lower half. A slot of 0 is
	// free. The number of slots is a power of two.
	slots   []uint64
	mask    uint32
	entries []entry[V]
	arena   []byte // the bytes of keys after their prefix
	weight  int    // the size in bytes of the memory that the values point to

	combine func(a, b V) V
	weigh   func(V) int
}

// entry is a key and its value.
type entry[V any] struct {
	prefix uint64
	rest   uint32 // the offset in table.arena of the key's remaining bytes
	size   uint32 // the key's length
	value  V
}

func newTable[V any](o Options[V]) *table[V] {
	return &table[V]{
		slots: make([]uint64, firstSlots), mask: firstSlots - 1,
		entries: make([]entry[V], 0, firstEntries),
		combine: o.Combine, weigh: o.Codec.Weigh,
	}
}

// add combines a value with the existing value for its key. It returns false if the key is new and the table is
// full.
func (t *table[V]) add(key string, value V) bool {
	prefix := prefixOf(key)
	hash := hashOf(prefix, key)
	for i := hash & t.mask; ; i = (i + 1) & t.mask {
		slot := t.slots[i]
		if slot == 0 {
			return t.insert(i, hash, prefix, key, value)
		}
		if uint32(slot>>32) != hash {
			continue
		}
		e := &t.entries[uint32(slot)-1]
		if e.prefix == prefix && t.sameRest(e, key) {
			t.merge(e, value)
			return true
		}
	}
}

func (t *table[V]) sameRest(e *entry[V], key string) bool {
	if int(e.size) != len(key) {
		return false
	}
	return len(key) <= prefixBytes || text(t.arena[e.rest:][:len(key)-prefixBytes]) == key[prefixBytes:]
}

func (t *table[V]) merge(e *entry[V], value V) {
	if t.weigh == nil {
		e.value = t.combine(e.value, value)
		return
	}
	before := t.weigh(e.value)
	e.value = t.combine(e.value, value)
	t.weight += t.weigh(e.value) - before
}

func (t *table[V]) insert(i, hash uint32, prefix uint64, key string, value V) bool {
	rest := max(len(key)-prefixBytes, 0)
	if len(t.entries) == cap(t.entries) || len(t.arena)+rest > cap(t.arena) {
		return false
	}
	t.entries = append(t.entries, entry[V]{prefix, uint32(len(t.arena)), uint32(len(key)), value})
	if rest > 0 {
		t.arena = append(t.arena, key[prefixBytes:]...)
	}
	if t.weigh != nil {
		t.weight += t.weigh(value)
	}
	t.slots[i] = uint64(hash)<<32 | uint64(len(t.entries))
	return true
}

// bytes returns the table's memory use.
func (t *table[V]) bytes() int {
	return len(t.slots)*slotBytes + cap(t.entries)*entryBytes[V]() + cap(t.arena) + t.weight
}

func entryBytes[V any]() int { return int(unsafe.Sizeof(entry[V]{})) }

// grow makes room for one more key of the given length. It returns false if the table would then exceed limit.
func (t *table[V]) grow(key, limit int) bool {
	entries := cap(t.entries)
	arena := cap(t.arena)
	slots := len(t.slots)
	if len(t.entries) == entries {
		entries = larger(entries)
	}
	if rest := max(key-prefixBytes, 0); len(t.arena)+rest > arena {
		arena = max(larger(arena), len(t.arena)+rest, 4<<10)
	}
	if entries > slots-slots/4 {
		slots *= 2
	}
	after := slots*slotBytes + entries*entryBytes[V]() + arena + t.weight
	if int64(entries) >= 1<<32-1 || int64(arena) >= 1<<32 || (after > limit && len(t.entries) > 0) {
		return false
	}
	t.resize(entries, arena, slots)
	return true
}

// larger doubles a small capacity, and grows a large one by half.
func larger(n int) int {
	if n < 1<<20 {
		return n * 2
	}
	return n + n/2
}

func (t *table[V]) resize(entries, arena, slots int) {
	if entries > cap(t.entries) {
		t.entries = append(make([]entry[V], 0, entries), t.entries...)
	}
	if arena > cap(t.arena) {
		t.arena = append(make([]byte, 0, arena), t.arena...)
	}
	if slots > len(t.slots) {
		t.rehash(slots)
	}
}

func (t *table[V]) rehash(slots int) {
	old := t.slots
	t.slots = make([]uint64, slots)
	t.mask = uint32(slots - 1)
	for _, slot := range old {
		if slot == 0 {
			continue
		}
		i := uint32(slot>>32) & t.mask
		for t.slots[i] != 0 {
			i = (i + 1) & t.mask
		}
		t.slots[i] = slot
	}
}

// reset empties the table and keeps its memory.
func (t *table[V]) reset() {
	clear(t.slots)
	clear(t.entries)
	t.entries = t.entries[:0]
	t.arena = t.arena[:0]
	t.weight = 0
}

// appendKey appends an entry's full key to a buffer.
func (t *table[V]) appendKey(to []byte, e *entry[V]) []byte {
	if e.size >= prefixBytes {
		to = binary.BigEndian.AppendUint64(to, e.prefix)
		return append(to, t.arena[e.rest:][:e.size-prefixBytes]...)
	}
	var head [prefixBytes]byte
	binary.BigEndian.PutUint64(head[:], e.prefix)
	return append(to, head[:e.size]...)
}
