package sql

import (
	"bytes"
	"context"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
)

// tailBytes is how much of a text's end nearly always tells whether it lies between
// quotes.
const tailBytes = 64 << 10

// bom is the byte order mark of UTF-8.
var bom = []byte("\xef\xbb\xbf")

// noEnd is what is wrong with a record whose last quote is never closed.
const noEnd = "a quoted value has no end"

// closed fails for CSV that ends between quotes: DuckDB would pass over all behind the
// last of them, and tell nobody. Where the rules are not strict, it does tell.
func closed(relations []relation) error {
	for _, t := range relations {
		if t.format != pb.Format_FORMAT_CSV || !t.csv.GetStrict() || t.csv.GetQuote() == "" {
			continue
		}
		for _, path := range t.paths {
			open, err := t.unclosed(path)
			if err != nil {
				return err
			}
			if open {
				return &duckdb.Error{Kind: duckdb.KindData, Message: path + ": " + noEnd}
			}
		}
	}
	return nil
}

// unclosed says that a file ends between quotes which began in the last two of DuckDB's
// buffers: of a value that goes through a whole buffer, it does tell.
func (t relation) unclosed(path string) (bool, error) {
	d := format.NewDialect(t.csv)
	for _, n := range []int64{tailBytes, 2 * t.buffer()} {
		end, err := t.endOf(path, n)
		if err != nil {
			return false, err
		}
		if at := d.BehindQuote(end); at >= 0 {
			return d.Scan(format.Unquoted, end[at:]).End.InQuotes(), nil
		}
		if n > tailBytes && bytes.IndexByte(end, d.Quote) < 0 {
			return false, nil
		}
	}
	if t.csv.GetComment() != "" {
		return false, nil // quotes in comments mean nothing
	}
	file, err := t.roots.Open(path)
	if err != nil {
		return false, err
	}
	defer file.Close()
	return scanned(t.csv, d, file)
}

// scanned is unclosed for a file that must be read from its start.
func scanned(csv *pb.Csv, d *format.Dialect, file io.Reader) (bool, error) {
	state, buffer := format.RecordStart, make([]byte, gatherStep)
	for first := true; ; first = false {
		n, err := readFull(file, buffer)
		if n == 0 || err != nil {
			return state.InQuotes(), err
		}
		text := buffer[:n]
		if first {
			text = bytes.TrimPrefix(text, bom)
			for range csv.GetSkip() {
				text = text[lineEnd(text, 0):]
			}
		}
		state = d.Scan(state, text).End
	}
}

// spread lets several threads read each CSV file where that loses nothing. They begin at
// places within it, and where the first record behind the last of these is bad, DuckDB
// passes over all that follows, and tells nobody: the ends of the files are looked at
// first.
func (r *run) spread(ctx context.Context, i *instance, relations []relation) error {
	if r.in.Format != pb.Format_FORMAT_CSV || !r.regular() {
		return nil
	}
	share := r.share()
	for _, t := range relations {
		if len(t.paths) > 2*r.a.Threads {
			return nil // DuckDB has a thread for each file
		}
		for _, path := range t.paths {
			if well, err := r.endsWell(ctx, i, t, path, share); err != nil || !well {
				return err
			}
		}
	}
	for k := range relations {
		relations[k].share = share
	}
	return nil
}

// share is how much of a file each thread takes at a time, in bytes: enough shares for
// all of them, in buffers that take little of the memory.
func (r *run) share() int64 {
	return max(csvBuffer/4, min(largestShare, r.size()/int64(16*r.a.Threads), r.a.MemoryBytes/64))
}

// endsWell says that there is no bad record where the last thread may begin, which takes
// a share, or a record.
func (r *run) endsWell(ctx context.Context, i *instance, t relation, path string, share int64) (bool, error) {
	end, err := t.endOf(path, max(share, t.longest)+tailBytes)
	if err != nil {
		return false, err
	}
	from := firstStart(format.NewDialect(t.csv), end)
	if from < 0 {
		return false, nil
	}
	if err := fill(i.tail, end[from:]); err != nil {
		return false, err
	}
	t.paths, t.csv, t.longest = []string{i.tail.Path()}, headless(t.csv), int64(len(end))
	_, err = i.db.Rows(ctx, "SELECT count(COLUMNS(*)) FROM "+t.sql(""))
	if isBad(err) {
		return false, nil
	}
	return err == nil, err
}

// endOf is the last bytes of a file, without a byte order mark.
func (t relation) endOf(path string, n int64) ([]byte, error) {
	file, err := t.roots.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	end := make([]byte, min(info.Size(), n))
	if _, err := file.ReadAt(end, info.Size()-int64(len(end))); err != nil && err != io.EOF {
		return nil, err
	}
	return bytes.TrimPrefix(end, bom), nil
}

// firstStart is where a record begins in the first bytes of a text that is the end of
// another, and doesn't end between quotes; -1 where that isn't sure.
func firstStart(d *format.Dialect, text []byte) int {
	if start := d.Start(text[:min(len(text), tailBytes)]); start >= 0 {
		return start
	}
	within, without := d.Scan(format.Quoted, text), d.Scan(format.Unquoted, text)
	switch { // one of the states that it may begin in leaves a quote open
	case within.End.InQuotes():
		return without.First
	case without.End.InQuotes():
		return within.First
	}
	return -1
}
