package format

import (
	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// ToSliceableType replaces list views by lists, and dense unions by sparse ones. The Arrow library can't write
// slices of those types.
func ToSliceableType(t arrow.DataType) arrow.DataType {
	switch t := t.(type) {
	case *arrow.ListViewType, *arrow.LargeListViewType:
		return ToSliceableType(arrow.ListOfField(t.(arrow.ListLikeType).ElemField()))
	case *arrow.DenseUnionType:
		return arrow.SparseUnionOf(t.Fields(), t.TypeCodes())
	}
	children := typeChildren(t)
	for i, child := range children {
		children[i].Type = ToSliceableType(child.Type)
		if children[i].Type != child.Type {
			t = withChildren(t, children)
		}
	}
	return t
}

// castToSparseUnion expands each member of a dense union to the union's full length. A member is NULL in the rows that
// belong to other members.
func castToSparseUnion(c *array.DenseUnion, to *arrow.SparseUnionType) (_ arrow.Array, err error) {
	members := make([]arrow.Array, c.NumFields())
	for k := range members {
		null := array.MakeArrayOfNull(memory.DefaultAllocator, c.Field(k).DataType(), 1)
		rows := []arrow.Array{array.NewSlice(null, 0, 0)}
		for i := range c.Len() {
			if at := int64(c.ValueOffset(i)); c.ChildID(i) == k {
				rows = append(rows, array.NewSlice(c.Field(k), at, at+1))
			} else {
				rows = append(rows, null)
			}
		}
		members[k], err = array.Concatenate(rows, memory.DefaultAllocator)
		if err != nil {
			return nil, err
		}
	}
	return array.NewSparseUnion(to, c.Len(), members, memory.NewBufferBytes(arrow.GetBytes(c.RawTypeCodes())), 0), nil
}
