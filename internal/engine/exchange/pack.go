package exchange

import (
	"context"
	"io"
	"sync"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// maxPackBytes limits the size of a pack, because a pack is read into memory in one piece.
const maxPackBytes = 256 << 20

// pack holds the concatenated outputs of many small batches, a few MiB at most. It stays in memory while those
// outputs are read.
type pack struct {
	*workpb.Output
	store store.Store

	mu      sync.Mutex
	members []member // nil unless loaded
	unread  int      // the number of members that have not been opened yet
}

// member is one batch's output in a pack.
type member struct {
	span
	data []byte
}

func (m member) open(ctx context.Context, from store.Store) *output.Reader {
	return frames(ctx, from, m.of, m.data, m.from)
}

// packed returns one part for each output in a pack.
func packed(from store.Store, o *workpb.Output) []processor.Part {
	p := &pack{Output: o, store: from}
	parts := make([]processor.Part, o.GetBatchCount())
	for i := range parts {
		parts[i] = part(o, func(ctx context.Context) (*output.Reader, error) { return p.open(ctx, i) })
	}
	return parts
}

// open opens member i. It loads the pack if needed, and frees the pack once all members have been opened.
func (p *pack) open(ctx context.Context, i int) (_ *output.Reader, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.members == nil {
		p.members, err = loadPack(ctx, p.store, p.Output, nil)
		if err != nil {
			return nil, err
		}
		p.unread = len(p.members)
	}
	m := p.members[i]
	p.unread--
	if p.unread == 0 {
		p.members = nil
	}
	return m.open(ctx, p.store), nil
}

// loadPack returns the members of a pack. It reads the pack from content, or from the store if content is nil.
func loadPack(ctx context.Context, from store.Store, p *workpb.Output, content io.Reader) (members []member, err error) {
	var data []byte
	switch size := sizeOf(p); {
	case size > maxPackBytes:
		return nil, damaged(ctx, p, "it is too large for a pack")
	case content == nil:
		data, err = span{p, 0, size}.load(ctx, from)
	default:
		data = make([]byte, size)
		_, err = io.ReadFull(content, data)
	}
	if err != nil {
		return nil, err
	}
	all := frames(ctx, from, p, data, 0)
	for begin := int64(0); ; {
		n, err := all.Frame()
		switch end := all.Offset(); {
		case err == io.EOF && len(members) == int(p.GetBatchCount()):
			return members, nil
		case err == io.EOF:
			return nil, all.Damaged("outputs are missing")
		case err != nil:
			return nil, err
		case n == 0:
			members = append(members, member{span{p, begin, end}, data[begin:end]})
			begin = end
		}
	}
}
