package exchange

import (
	"context"
	"io"
	"sync"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// maxPackBytes limits the size of a pack, because a pack is read into memory all at once.
const maxPackBytes = 256 << 20

// outputPack is a pack: the outputs of many small batches, which the coordinator has concatenated. A pack has a few MiB
// at most, and stays in memory while its members are read.
type outputPack struct {
	*workpb.Output
	store store.Store

	mu            sync.Mutex
	members       []packMember // nil unless loaded
	unopenedCount int          // the number of members that have not been opened yet
}

// packMember is one batch's output in a pack.
type packMember struct {
	outputSpan
	data []byte
}

func (m packMember) open(ctx context.Context, from store.Store) *jobdata.Reader {
	return newFrameReader(ctx, from, m.output, m.data, m.from)
}

// partsFromPack returns one part for each output in a pack.
func partsFromPack(from store.Store, o *workpb.Output) []processor.Part {
	p := &outputPack{Output: o, store: from}
	parts := make([]processor.Part, o.GetBatchCount())
	for i := range parts {
		parts[i] = newOutputPart(o, func(ctx context.Context) (*jobdata.Reader, error) { return p.openMember(ctx, i) })
	}
	return parts
}

// openMember opens member i. It loads the pack if needed, and frees the pack once all members have been opened.
func (p *outputPack) openMember(ctx context.Context, i int) (_ *jobdata.Reader, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.members == nil {
		p.members, err = loadPack(ctx, p.store, p.Output, nil)
		if err != nil {
			return nil, err
		}
		p.unopenedCount = len(p.members)
	}

	m := p.members[i]
	p.unopenedCount--
	if p.unopenedCount == 0 {
		p.members = nil
	}
	return m.open(ctx, p.store), nil
}

// loadPack returns the members of a pack. It reads the pack from content, or from the store if content is nil.
func loadPack(ctx context.Context, from store.Store, p *workpb.Output, content io.Reader) (members []packMember, err error) {
	var data []byte
	switch size := storedSize(p); {
	case size > maxPackBytes:
		return nil, damageError(ctx, p, "it is too large for a pack")
	case content == nil:
		data, err = outputSpan{p, 0, size}.readBytes(ctx, from)
	default:
		data = make([]byte, size)
		_, err = io.ReadFull(content, data)
	}
	if err != nil {
		return nil, err
	}

	// Each member ends with an empty frame.
	frames := newFrameReader(ctx, from, p, data, 0)
	for begin := int64(0); ; {
		n, err := frames.NextFrame()
		switch end := frames.Offset(); {
		case err == io.EOF && len(members) == int(p.GetBatchCount()):
			return members, nil
		case err == io.EOF:
			return nil, frames.ReportDamage("outputs are missing")
		case err != nil:
			return nil, err
		case n == 0:
			members = append(members, packMember{outputSpan{p, begin, end}, data[begin:end]})
			begin = end
		}
	}
}
