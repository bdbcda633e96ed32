package exchange

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store/output"
)

// maxPackBytes limits a pack, which is read at once.
const maxPackBytes = 256 << 20

// pack is the concatenated outputs of many small batches, a few MiB at most. It is held in memory while its
// parts are read.
type pack struct {
	*pb.Output
	open opener

	mu     sync.Mutex
	each   [][]byte // the outputs; nil unless loaded
	unread int      // outputs that were not opened yet
}

// packed returns the parts of a pack.
func packed(o *pb.Output, from opener) []processor.Part {
	p := &pack{Output: o, open: from}
	parts := make([]processor.Part, o.GetCount())
	for i := range parts {
		parts[i] = part(o, func(ctx context.Context) (io.ReadCloser, error) { return p.part(ctx, i) })
	}
	return parts
}

// part opens one output. Opening the last one frees the pack.
func (p *pack) part(ctx context.Context, i int) (io.ReadCloser, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.each == nil {
		if err := p.load(ctx); err != nil {
			return nil, err
		}
		p.unread = len(p.each)
	}
	data := p.each[i]
	if p.unread--; p.unread == 0 {
		p.each = nil
	}
	return io.NopCloser(bytes.NewReader(data)), nil
}

// load reads the pack, and splits it into its outputs.
func (p *pack) load(ctx context.Context) error {
	from, err := p.open(ctx)
	if err != nil {
		return err
	}
	defer from.Close()
	p.each, err = readPack(p.Output, from)
	return err
}

// readPack returns the outputs in a pack's content.
func readPack(p *pb.Output, content io.Reader) (each [][]byte, _ error) {
	f := frames{of: p}
	data, err := io.ReadAll(io.LimitReader(content, maxPackBytes+1))
	if err != nil {
		return nil, f.failed(err)
	}
	if len(data) > maxPackBytes {
		return nil, f.damaged("it is too large for a pack")
	}
	all := bytes.NewReader(data)
	f.Reader = output.NewReader(all)
	for begin := 0; ; {
		n, err := f.Frame()
		switch end := len(data) - all.Len(); {
		case errors.Is(err, io.EOF) && len(each) == int(p.GetCount()):
			return each, nil
		case errors.Is(err, io.EOF):
			return nil, f.damaged("outputs are missing")
		case err != nil:
			return nil, f.failed(err)
		case n == 0:
			each = append(each, data[begin:end])
			begin = end
		}
	}
}
