// Package filelist stores the input files (fragments) of a large plan as one object of the store. A
// reader fetches only the blocks that it needs, and checks them against the hash in the plan. The
// package doesn't decide which plans get a file list, or how long a list is kept.
//
// The object is an index, followed by blocks. A block holds filesPerBlock fragments. Each fragment is a
// protobuf message, prefixed with its length as a varint. The index has an entry for each block: the
// block's end offset as 8 big-endian bytes, and its SHA-256. FileList.sha256 is the hash of the index.
package filelist

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	filesPerBlock   = 512
	indexEntryBytes = 8 + sha256.Size
	// maxBlockBytes is large enough for a block whose paths and names all have 4,096 bytes.
	maxBlockBytes = 8 << 20
)

// indexBytes returns the size of the index for the given number of files.
func indexBytes(files int64) int64 {
	return (files + filesPerBlock - 1) / filesPerBlock * indexEntryBytes
}

// Write stores fragments as an object, and returns a FileList that refers to the object. It moves each fragment's
// Cuts into the FileList's Layout. The same fragments always give the same hash.
//
// The layout is a compact summary of the fragments' sizes and split points (Cuts). It stays in the plan, so that
// batches can be cut without reading the list.
func Write(ctx context.Context, to store.Store, object string, fragments []*workpb.Fragment) (*workpb.FileList, error) {
	list := &workpb.FileList{Object: object, Files: int64(len(fragments)), ObjectBytes: indexBytes(int64(len(fragments)))}
	var index, encoded, buffer []byte
	var blocks []io.Reader

	for group := range slices.Chunk(fragments, filesPerBlock) {
		buffer = buffer[:0]
		for _, f := range group {
			list.Unit = fragments[0].GetUnit()
			list.Layout = appendLayout(list.Layout, f)
			f.Cuts = nil
			var err error
			if encoded, err = (proto.MarshalOptions{Deterministic: true}).MarshalAppend(encoded[:0], f); err != nil {
				return nil, fmt.Errorf("encode the fragment %q: %w", f.GetPath(), err)
			}
			buffer = append(binary.AppendUvarint(buffer, uint64(len(encoded))), encoded...)
		}

		block := bytes.Clone(buffer)
		list.ObjectBytes += int64(len(block))
		sum := sha256.Sum256(block)
		index = append(binary.BigEndian.AppendUint64(index, uint64(list.ObjectBytes)), sum[:]...)
		blocks = append(blocks, bytes.NewReader(block))
	}

	sum := sha256.Sum256(index)
	list.Sha256 = sum[:]
	if err := to.Create(ctx, object, io.MultiReader(bytes.NewReader(index), io.MultiReader(blocks...))); err != nil {
		return nil, fmt.Errorf("store the list of the job's files: %w", err)
	}
	return list, nil
}

// appendLayout appends a fragment's entry of FileList.layout. The entry is a sequence of varints: the extent, the size
// in bytes, the number of cuts shifted left by one with the flag Whole in the lowest bit, and each cut's distance from
// the previous one.
func appendLayout(b []byte, f *workpb.Fragment) []byte {
	flags := uint64(len(f.GetCuts())) << 1
	if f.GetWhole() {
		flags |= 1
	}
	b = binary.AppendUvarint(b, uint64(f.GetExtent()))
	b = binary.AppendUvarint(b, uint64(f.GetSizeBytes()))
	b = binary.AppendUvarint(b, flags)

	last := int64(0)
	for _, at := range f.GetCuts() {
		b = binary.AppendUvarint(b, uint64(at-last))
		last = at
	}
	return b
}
