package source

import (
	"context"
	"math"
	"math/bits"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Halve finds where the splits of a batch may be cut, so that the record which breaks
// their stage is found: around bad, where that is one of theirs, and else in the middle,
// by records. One of n is found by so many cuts as 2 is to be multiplied with itself
// to make n. Cuts are counted in positions over all splits. There are none where the
// batch has one record, or what can't be told apart.
func (r *Reader) Halve(ctx context.Context, splits []*pb.Split, bad *pb.BadRecord) ([]int64, error) {
	h := &halves{first: -1, from: -1, to: -1, step: 1}
	for _, s := range splits {
		h.begin(s, bad)
		if err := r.count(ctx, s, h); err != nil {
			return nil, err
		}
		h.end(s)
	}
	if cuts := h.around(); len(cuts) > 0 {
		return cuts, nil
	}
	return h.middle(), nil
}

// count tells h where each record of a split begins.
func (r *Reader) count(ctx context.Context, s *pb.Split, h *halves) error {
	f := s.GetSource()
	numbered, last := r.numbered(f), f.GetExtent()-1-s.GetFrom()
	undivided, err := r.undivided(ctx, s)
	switch {
	case err != nil:
		return err
	case undivided:
		h.add(0, 0)
		h.size = math.MaxInt64
		return nil
	case f.GetUnit() == pb.Unit_UNIT_ROWS:
		h.run(min(s.GetTo(), f.GetRecords())-s.GetFrom(), s.GetFrom())
		return nil
	case f.GetUnit() == pb.Unit_UNIT_RECORDS:
		h.run(s.GetTo()-s.GetFrom(), -1)
		return nil
	case r.format == pb.Format_FORMAT_ARROW:
		row := int64(0)
		return arrowStream(ctx, s, r.options, func(b arrow.RecordBatch) bool {
			for range b.NumRows() {
				h.add(min(row, last), s.GetFrom()+row)
				row++
			}
			h.size = s.GetFrom() + row
			return true
		})
	}
	n := int64(0)
	return r.eachText(ctx, s, 0, func(record Record) error {
		at := record.Offset - s.GetFrom()
		if numbered {
			at = min(n, last)
		} else if n == 0 {
			at = 0 // what stands before the first record goes with it
		}
		n++
		h.add(at, record.Offset)
		h.size = record.Offset + record.Size
		return nil
	})
}

// halves gathers where the records of a batch begin. Places are positions from its start
// on.
type halves struct {
	first int64 // where the first record begins; -1 before that
	n     int64 // records so far
	// kept are the places of every step-th record.
	kept []int64
	step int64
	// splits are the places where splits begin, each with the records before it.
	splits [][2]int64

	at     int64 // where the split at hand begins
	size   int64 // how far its file is read, in its own unit
	wanted int64 // where the named record lies in it, in the same unit; -1 for nowhere
	// from and to are where the named record begins and where the next one does; -1
	// where that is not known.
	from, to int64
}

// mostKept is how many places are kept at once.
const mostKept = 8 << 10

func (h *halves) begin(s *pb.Split, bad *pb.BadRecord) {
	h.splits = append(h.splits, [2]int64{h.at, h.n})
	if h.wanted, h.size = -1, 0; h.from < 0 && bad.GetFile() != "" && bad.GetFile() == s.GetSource().GetPath() {
		h.wanted = bad.GetOffset()
	}
}

// end goes on behind a split.
func (h *halves) end(s *pb.Split) {
	if h.wanted >= h.size { // it lies behind the split
		h.from = -1
	}
	h.at += s.GetTo() - s.GetFrom()
	if h.from >= 0 && h.to < 0 {
		h.to = h.at
	}
}

// add takes the next record: its place in the split, and where it lies in the file.
func (h *halves) add(place, offset int64) {
	place += h.at
	if h.first < 0 {
		h.first = place
	}
	if h.n%h.step == 0 {
		h.keep(place)
	}
	h.n++
	switch {
	case offset <= h.wanted:
		h.from = place
	case h.wanted >= 0 && h.to < 0 && place > h.from && h.from >= 0:
		h.to = place
	}
}

// run takes n records, each of one position, of which the first is a row of the file; -1
// where nobody names them so.
func (h *halves) run(n, row int64) {
	if n <= 0 {
		return
	}
	if h.first < 0 {
		h.first = h.at
	}
	for i := (h.n + h.step - 1) / h.step * h.step; i < h.n+n; i = (i/h.step + 1) * h.step {
		h.keep(h.at + i - h.n)
	}
	h.n += n
	if row >= 0 && h.wanted >= row && h.wanted < row+n {
		h.from, h.to = h.at+h.wanted-row, h.at+h.wanted-row+1
	}
	h.size = row + n
}

// keep keeps a place, and forgets every other one where they are too many.
func (h *halves) keep(place int64) {
	if h.kept = append(h.kept, place); len(h.kept) < mostKept {
		return
	}
	for i := range mostKept / 2 {
		h.kept[i] = h.kept[2*i]
	}
	h.kept, h.step = h.kept[:mostKept/2], 2*h.step
}

// around cuts the named record out.
func (h *halves) around() (cuts []int64) {
	for _, at := range []int64{h.from, h.to} {
		if at > h.first && at < h.at {
			cuts = append(cuts, at)
		}
	}
	return cuts
}

// middle cuts between two splits if that costs nothing, and else at the record that is
// nearest to the middle.
func (h *halves) middle() []int64 {
	if h.n < 2 {
		return nil
	}
	best, from := int64(-1), h.n                        // twice as far from the middle
	half := int64(1) << (bits.Len64(uint64(h.n-1)) - 1) // with more on one side it takes longer
	for _, s := range h.splits {
		if off := abs(2*s[1] - h.n); s[0] > h.first && off < from && max(s[1], h.n-s[1]) <= half && off <= h.n/2 {
			best, from = s[0], off
		}
	}
	if best >= 0 {
		return []int64{best}
	}
	for i, at := range h.kept {
		if off := abs(2*int64(i)*h.step - h.n); at > h.first && off <= from {
			best, from = at, off
		}
	}
	if best < 0 {
		return h.apart()
	}
	return []int64{best}
}

// apart cuts between two splits that both have records, if only few are in one of them.
func (h *halves) apart() []int64 {
	for _, s := range h.splits {
		if s[0] > h.first && s[1] > 0 && s[1] < h.n {
			return []int64{s[0]}
		}
	}
	return nil
}

func abs(n int64) int64 { return max(n, -n) }
