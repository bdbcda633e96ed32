package ledger

import "slices"

// heapOf adapts a slice to container/heap.
type heapOf[T any] struct {
	list  []T
	less  func(a, b T) bool
	moved func(x T, index int) // reports an element's new index; optional
}

// Len, Less, Swap, Push and Pop implement heap.Interface.
func (h *heapOf[T]) Len() int           { return len(h.list) }
func (h *heapOf[T]) Less(i, j int) bool { return h.less(h.list[i], h.list[j]) }

func (h *heapOf[T]) Swap(i, j int) {
	h.list[i], h.list[j] = h.list[j], h.list[i]
	if h.moved != nil {
		h.moved(h.list[i], i)
		h.moved(h.list[j], j)
	}
}

func (h *heapOf[T]) Push(x any) { h.list = append(h.list, x.(T)) }

func (h *heapOf[T]) Pop() any {
	last := len(h.list) - 1
	x := h.list[last]
	h.list = slices.Delete(h.list, last, last+1)
	return x
}
