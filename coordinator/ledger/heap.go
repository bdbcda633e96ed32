package ledger

import "slices"

// sliceHeap adapts a slice to container/heap.
type sliceHeap[T any] struct {
	items  []T
	less   func(a, b T) bool
	onMove func(x T, index int) // reports an element's new index; optional
}

// Len, Less, Swap, Push and Pop implement heap.Interface.
func (h *sliceHeap[T]) Len() int           { return len(h.items) }
func (h *sliceHeap[T]) Less(i, j int) bool { return h.less(h.items[i], h.items[j]) }

func (h *sliceHeap[T]) Swap(i, j int) {
	h.items[i], h.items[j] = h.items[j], h.items[i]
	if h.onMove != nil {
		h.onMove(h.items[i], i)
		h.onMove(h.items[j], j)
	}
}

func (h *sliceHeap[T]) Push(x any) { h.items = append(h.items, x.(T)) }

func (h *sliceHeap[T]) Pop() any {
	last := len(h.items) - 1
	x := h.items[last]
	h.items = slices.Delete(h.items, last, last+1)
	return x
}
