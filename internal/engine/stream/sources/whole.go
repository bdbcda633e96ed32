package sources

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// File is a listed file that the steps read themselves.
type File struct {
	// Head is the preamble and the header.
	Head []byte

	files *Files
	of    *workpb.Fragment
	key   string
}

// Open reads the bytes [from, to), after decompression.
func (f *File) Open(from, to int64) (io.ReadCloser, error) {
	file, key, err := f.files.open(f.of)
	if key == f.key {
		return &section{file, from, to}, nil
	}
	if file != nil {
		file.Close()
	}
	return nil, cmp.Or(err, fmt.Errorf("%s was renamed or replaced after it was listed", f.of.GetName()))
}

// section reads a range of a file.
type section struct {
	file   *content
	at, to int64
}

// Read fails if the file ends before the range.
func (s *section) Read(p []byte) (int, error) {
	if s.at >= s.to {
		return 0, io.EOF
	}
	text, err := s.file.read(s.at, min(int64(len(p)), s.to-s.at))
	if err == nil && len(text) == 0 && len(p) > 0 {
		err = fmt.Errorf("%s was truncated after it was listed", s.file.Name())
	}
	s.at += int64(len(text))
	return copy(p, text), err
}

// Close closes the file.
func (s *section) Close() error { return s.file.Close() }

// putFiles delivers the new part of each listed file as one piece.
func (r *tailer) putFiles(ctx context.Context) error {
	for _, t := range r.order {
		err := r.reopen(t)
		if err == nil && t.file != nil {
			err = r.putFile(ctx, t)
		}
		if t.close(); err != nil {
			return err
		}
		r.to.Rest(t.id)
	}
	return nil
}

func (r *tailer) putFile(ctx context.Context, t *tail) error {
	start, err := t.file.read(0, min(t.size, headBytes))
	if err != nil {
		return err
	}
	head, _ := r.text.Head(start, true)
	file := &File{Head: bytes.Clone(start[:max(head, 0)]), files: r.files, of: t.of, key: t.key}
	switch {
	case t.compressed():
		t.read, err = t.file.unpackedSize(ctx, t.at)
	case r.files.Postponed != nil && justChanged(t.of):
		if t.read, err = r.finishedPart(ctx, t, start, max(t.at, int64(head))); err == nil && t.read < t.size {
			r.files.Postponed(t.name, "some of the file may be unfinished")
		}
	default:
		t.read = t.size
	}
	if err != nil || t.read <= t.at {
		return err
	}
	if err := r.remember(t, t.file); err != nil {
		return err
	}
	return r.to.Put(ctx, Piece{Fragment: t.id, Name: t.name, From: t.at, To: t.read, Columns: t.columns, File: file, Came: time.Now()})
}

// unpackedSize reads a compressed file from a position to its end.
func (c *content) unpackedSize(ctx context.Context, at int64) (int64, error) {
	for ctx.Err() == nil {
		text, err := c.read(at, chunkBytes)
		if err != nil || len(text) == 0 {
			return at, err
		}
		at += int64(len(text))
	}
	return 0, context.Cause(ctx)
}

// finishedPart returns the end of the last whole record of a file that may still grow, given its first bytes and
// the position of a record. A binary file has no records, so all of it waits.
func (r *tailer) finishedPart(ctx context.Context, t *tail, start []byte, at int64) (int64, error) {
	last, err := t.file.read(max(t.size-headBytes, 0), min(t.size, headBytes))
	binary := !source.IsText(start) || bytes.IndexByte(start, 0) >= 0 || bytes.IndexByte(last, 0) >= 0
	if err != nil || binary {
		return t.at, err
	}
	end := t.at
	for n := int64(chunkBytes); ctx.Err() == nil; {
		text, err := t.file.read(at, min(n, t.size-at))
		switch size, _ := r.text.Whole(text, false); {
		case size > 0 && err == nil:
			at += int64(size)
			end = at
		case err != nil || int64(len(text)) < n:
			return end, err
		case n > r.text.MaxRecord: // the steps decide about a record that is too long
			at += n
		default:
			n *= 2
		}
	}
	return 0, context.Cause(ctx)
}
