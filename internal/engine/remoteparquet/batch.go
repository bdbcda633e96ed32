package remoteparquet

import (
	"cmp"
	"context"
	"errors"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Batch holds the excerpts that one attempt at a batch reads. An excerpt is a local copy of some row groups and
// columns of a remote Parquet file.
type Batch struct {
	folder *Folder
	lock   sync.Mutex
	uses   []use
	halves bool // true if splitting the batch in half may reduce the disk space that it needs
}

type use struct {
	*excerpt
	unfinished bool // other batches will read more rows of the excerpt
}

// Request describes which data of some parts to fetch, and how the data will be used.
type Request struct {
	// Selection names the columns and rows to fetch. It is nil to fetch everything. Two requests share excerpts
	// only if they have the same Selection pointer.
	Selection *workpb.Selection
	// Again means that later batches will read the same parts, so the excerpts are worth keeping.
	Again bool
	// Divisible means that the parts are the input of a batch that can be split in half if it needs too much disk
	// space.
	Divisible bool
}

// Batch returns a new batch, which the caller closes.
func (f *Folder) Batch() *Batch { return &Batch{folder: f} }

// Close releases the batch's excerpts. The Batch may still be used afterwards to fetch other excerpts.
func (b *Batch) Close() {
	for _, u := range b.uses {
		b.folder.disk.release(u.excerpt, u.unfinished)
	}
	b.uses = nil
}

// Keep keeps the batch's excerpts after the batch is closed. Call it if the batch will be split, so that the
// smaller batches can reuse the excerpts.
func (b *Batch) Keep() {
	b.folder.disk.lock.Lock()
	defer b.folder.disk.lock.Unlock()
	for _, u := range b.uses {
		u.kept = true
	}
}

// WithURLs replaces the paths of excerpts in a message with the URLs of their objects.
func (b *Batch) WithURLs(message string) string {
	for _, u := range b.uses {
		message = strings.ReplaceAll(message, u.path, u.object.url)
	}
	return message
}

// fewBlocks is the largest number of blocks (runs of row groups) for which a batch is not split to save disk
// space. Splitting such a batch may not help, because even a batch of two rows can span two blocks.
const fewBlocks = 2

// roomWait is how long a batch waits for other batches to release excerpts.
const roomWait = time.Minute

// Fetch downloads excerpts for the given parts of remote Parquet files. It returns local parts in the same
// order, which the caller reads by their Path. They may omit rows that don't meet the selection's condition.
//
// If the disk has no room, the outcome depends on the batch:
//   - A large divisible batch fails as if it had run out of memory, so that it is split in half.
//   - A batch that already holds excerpts fails, because other batches may be waiting for their disk space.
//   - Any other batch waits for room.
func (b *Batch) Fetch(ctx context.Context, parts []processor.Part, r Request) ([]processor.Part, error) {
	disk := b.folder.disk
	holdsRoom := len(b.uses) > 0
	waiting, cancel := context.WithTimeout(ctx, roomWait)
	defer cancel()
	for {
		local, err := b.fetch(ctx, parts, r)
		blocks := slices.Concat(local...)
		b.halves = b.halves || r.Divisible && max(len(parts), len(blocks)) > fewBlocks
		crowded, ok := errors.AsType[crowdedError](err)
		switch {
		case !ok:
			return slices.Concat(blocks...), err
		case b.halves:
			return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "%v", err)
		case holdsRoom:
			return nil, err
		}
		needed := crowded.size + b.bytes()
		b.Close()
		if !disk.awaitRoom(waiting, needed) {
			return nil, cmp.Or(context.Cause(ctx), err)
		}
	}
}

// bytes returns the size of the batch's excerpts.
func (b *Batch) bytes() (n int64) {
	b.folder.disk.lock.Lock()
	defer b.folder.disk.lock.Unlock()
	for _, u := range b.uses {
		n += u.bytes
	}
	return n
}

// fetch returns the local parts, indexed by remote part and then by block.
func (b *Batch) fetch(ctx context.Context, parts []processor.Part, r Request) ([][][]processor.Part, error) {
	if _, err := b.folder.Path(); err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	start := func(in *errgroup.Group, do func() error) {
		in.Go(func() error {
			if ctx.Err() != nil {
				return nil
			}
			if err := do(); err != nil {
				stop(err)
			}
			return nil
		})
	}
	var files, blocks errgroup.Group
	files.SetLimit(bucket.Requests)
	blocks.SetLimit(bucket.Requests)
	local := make([][][]processor.Part, len(parts))
	for i, part := range parts {
		if part.Object == nil {
			local[i] = [][]processor.Part{{part}}
			continue
		}
		start(&files, func() error {
			p, err := openPart(ctx, part)
			if err != nil {
				return err
			}
			own := p.footer.blocks(p.rows)
			local[i] = make([][]processor.Part, len(own))
			for k, block := range own {
				start(&blocks, func() (err error) { local[i][k], err = b.fetchBlock(ctx, p, block, r); return err })
			}
			return nil
		})
	}
	return local, cmp.Or(files.Wait(), blocks.Wait(), context.Cause(ctx))
}

// remotePart is a range of rows in a remote object.
type remotePart struct {
	processor.Part
	rows   span
	object processor.Object
	footer *Footer
}

func openPart(ctx context.Context, part processor.Part) (p remotePart, err error) {
	// For a whole file, ignore the row range, because the parts of a stream's table have no row counts.
	p.Part, p.rows = part, span{part.FromRow, part.ToRow}
	if part.Whole {
		p.rows = span{0, math.MaxInt64}
	}
	p.object, err = part.Object()
	if err == nil {
		p.footer, err = ReadFooter(ctx, p.object)
	}
	return p, err
}

// fetchBlock fetches the rows of a remote part that lie in one block (a run of row groups), and returns them as a
// local part. The result is empty if none of these rows can match the selection.
func (b *Batch) fetchBlock(ctx context.Context, p remotePart, block []group, r Request) ([]processor.Part, error) {
	first := block[0]
	last := block[len(block)-1]
	e := b.folder.disk.use(key{b.folder, p.footer.of, first.firstRow, r.Selection}, r.Again)
	b.lock.Lock()
	b.uses = append(b.uses, use{e, !p.rows.holds(span{first.firstRow, last.firstRow + last.rows})})
	b.lock.Unlock()
	if err := e.fill(ctx, p, block); err != nil {
		return nil, err
	}
	from := e.rowsBefore(p.rows.from)
	to := e.rowsBefore(p.rows.to)
	if from >= to {
		return nil, nil
	}
	return []processor.Part{{
		Name: p.Name, Given: p.Given, Folders: p.Folders, FromRow: from, ToRow: to, Whole: to-from == e.rowsBefore(math.MaxInt64),
		Path:   func() (string, error) { return e.path, nil },
		Check:  func() error { return nil },
		Floats: e.floats,
		Lake:   e.renumbered(p.Lake),
	}}, nil
}

// fill writes the excerpt's file, unless another batch has already written it.
func (e *excerpt) fill(ctx context.Context, p remotePart, block []group) error {
	defer linkwait.For(ctx, &e.link)()
	ctx = linkwait.With(ctx, &e.link)
	select {
	case e.turn <- struct{}{}:
		defer func() { <-e.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if e.complete {
		return nil
	}
	l, err := p.footer.layOut(block, storedSelection(e.selection, p.Lake))
	if err != nil {
		return p.footer.invalid(err)
	}
	if len(l.rows) > 0 {
		if err := e.folder.disk.reserve(e, l.size()); err != nil {
			return err
		}
		if err := p.footer.write(ctx, p.object, l, e.path); err != nil {
			return cmp.Or(err, os.Remove(e.path))
		}
	}
	e.complete = true
	e.rows = l.rows
	return nil
}

// rowsBefore converts a row number in the object to a row number in the excerpt.
func (e *excerpt) rowsBefore(row int64) (n int64) {
	for _, s := range e.rows {
		n += min(max(row, s.from), s.to) - s.from
	}
	return n
}

// floats implements Part.Floats for an excerpt.
func (e *excerpt) floats() []string {
	file, err := os.Open(e.path)
	if err != nil {
		return nil
	}
	defer file.Close()
	return format.ParquetFloats(file)
}
