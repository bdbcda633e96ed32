package sources

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/sqlname"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// tailer reads files as they grow.
type tailer struct {
	files *Files
	text  Text
	from  Positions
	to    *Buffer
	known map[string]*tail // by their keys
	order []*tail          // in the order of discovery
	open  int              // how many files are open
	paths map[string]entry // the last listing
}

// entry is a listed file, with its key.
type entry struct {
	size, modified int64
	key            string
}

// tail is a file and how far it was read.
type tail struct {
	cutter
	key      string           // see identify
	emptied  int              // how often it was truncated and kept its key
	of       *workpb.Fragment // as it was listed
	file     *content         // nil while it is closed
	size     int64            // when it was listed
	largest  int64            // the largest size that was seen
	read     int64            // bytes read
	before   []byte           // the last of those bytes; empty if the input is finite
	grew     time.Time
	gone     bool // it is no longer listed
	replaced bool // by a file with the same key

	truncated bool // see noteTruncated
}

// look finds new, renamed, replaced and deleted files.
func (r *tailer) look(ctx context.Context) error {
	list, err := r.files.list(ctx)
	if err != nil {
		return err
	}
	seen, before := map[string]bool{}, r.paths
	r.paths = make(map[string]entry, len(list))
	for _, fragment := range r.files.withoutUnfinished(list) {
		if fragment.GetSizeBytes() == 0 {
			continue
		}
		now := entry{fragment.GetSizeBytes(), fragment.GetModifiedUnixNanos(), ""}
		now.key = before[fragment.GetPath()].key
		if t := r.known[now.key]; t != nil && !t.replaced && now == before[fragment.GetPath()] && time.Since(time.Unix(0, now.modified)) > settled {
			seen[now.key], r.paths[fragment.GetPath()], t.size = true, now, now.size
			continue
		}
		file, key, err := r.files.open(fragment)
		if errors.Is(err, errNoText) && r.files.Ends {
			return processor.Fatal("%s can't be read as a stream: %v. Leave it out, unpack it, or use --incremental", fragment.GetName(), err)
		}
		if err != nil && !errors.Is(err, errNoText) {
			return err
		}
		if file == nil {
			continue
		}
		size := file.size(fragment)
		if old := r.known[now.key]; old != nil && old.key != key && placeOf(old.key) == placeOf(key) {
			old.noteTruncated()
		}
		now.key, seen[key] = key, true
		r.paths[fragment.GetPath()] = now
		t := r.known[key]
		if t == nil {
			t, err = r.resume(key, fragment, file)
		}
		follows := true
		if err == nil && size == t.read && fragment.GetModifiedUnixNanos() != t.of.GetModifiedUnixNanos() {
			_, follows, err = t.more(file)
		}
		if file.Close(); err != nil {
			return err
		}
		if size < t.read || t.replaced || !follows {
			t.noteTruncated()
			t.abandon()
			t = r.add(key, t.emptied+1, fragment)
		}
		t.of, t.size, t.modified = fragment, size, time.Unix(0, now.modified)
		if before == nil { // the first listing finds a backlog, not arrivals
			t.largest = fragment.GetSizeBytes()
		}
		t.measure(size)
		r.to.SetName(t.id, fragment.GetName()) // it may have been renamed
	}
	if r.files.Ends {
		if err := r.matchArchives(); err != nil {
			return err
		}
	}
	r.markGone(seen)
	return nil
}

// markGone notes which files no longer exist, given the keys of the listed ones.
func (r *tailer) markGone(seen map[string]bool) {
	for _, t := range r.order {
		t.gone = !seen[t.key] || r.known[t.key] != t
	}
	for _, t := range r.order {
		if !t.gone || t.file != nil { // A file that was renamed out of the pattern may still grow.
			seen[keyOf(t.id)] = true
		}
	}
	for _, id := range r.to.list(seen) {
		delete(r.from, id)
	}
}

// restMissing tells the buffer not to wait for the files that have a position but are gone.
func (r *tailer) restMissing() {
	missing := maps.Clone(r.from)
	for _, t := range r.order {
		delete(missing, t.id)
	}
	for id := range missing {
		if isFile(id) {
			r.to.SetName(id, "a file that is gone")
		}
		r.to.Rest(id)
	}
}

// add begins to follow a file.
func (r *tailer) add(key string, emptied int, fragment *workpb.Fragment) *tail {
	t := &tail{key: key, emptied: emptied, cutter: cutter{name: fragment.GetName()}, grew: time.Now()}
	r.known[key], r.order = t, append(r.order, t)
	r.begin(t, idOf(key, emptied))
	return t
}

// begin makes a file the fragment id, and moves to that fragment's position.
func (r *tailer) begin(t *tail, id string) {
	at := r.from[id]
	t.read, t.cutter = at, cutter{text: r.text, id: id, at: at, name: t.name, to: r.to}
	if at > 0 && !r.files.Ends {
		t.before = []byte{r.text.Newline()} // a position follows a line end
	}
	r.to.SetName(id, t.name)
	r.to.Expect(id)
}

func (t *tail) compressed() bool { return t.size == math.MaxInt64 }

// keyOf reverses idOf.
func keyOf(id string) string {
	key, _, _ := strings.Cut(id, "~")
	return key
}

// idOf returns the fragment of a file. Emptied is how often the file was truncated.
func idOf(key string, emptied int) string {
	if emptied == 0 {
		return key
	}
	return fmt.Sprintf("%s~%d", key, emptied)
}

// read reads a chunk of each file, and reports whether any has grown.
func (r *tailer) read(ctx context.Context) (grown bool, err error) {
	r.open = 0
	for _, t := range r.order {
		if t.file != nil {
			r.open++
		}
	}
	kept := r.order[:0]
	for _, t := range r.order {
		more, err := r.readOn(ctx, t)
		if err != nil {
			return false, err
		}
		grown = grown || more
		if !more && t.gone && (t.file == nil || time.Since(t.grew) > keptOpen) {
			t.close()
			if r.known[t.key] == t && !t.replaced {
				delete(r.known, t.key)
				r.from[t.id] = t.at // it continues there if it comes back
			}
			continue
		}
		kept = append(kept, t)
	}
	clear(r.order[len(kept):])
	r.order = kept
	return grown, nil
}

// reopen opens a file that has grown, or that is worth watching. Otherwise t.file stays nil.
func (r *tailer) reopen(t *tail) error {
	if t.size <= t.read && (t.gone || r.files.Ends || r.open >= mostOpen) {
		r.to.Rest(t.id)
		return nil
	}
	file, key, err := r.files.open(t.of)
	if err != nil && !errors.Is(err, errNoText) {
		return err
	}
	if t.file = file; key != t.key { // another file has its name now; the next listing finds it
		t.abandon()
		r.to.Rest(t.id)
		return nil
	}
	r.open++
	return t.names(r.files.Source)
}

// readOn reads a file's next chunk.
func (r *tailer) readOn(ctx context.Context, t *tail) (grown bool, err error) {
	if t.file == nil {
		if err := r.reopen(t); err != nil || t.file == nil {
			return false, err
		}
	}
	chunk, follows, err := t.more(t.file)
	if err != nil {
		return false, err
	}
	if !follows {
		t.noteTruncated()
		t.abandon()
		t.replaced = true
		return false, nil
	}
	if len(chunk) == 0 {
		if !r.files.Ends && t.holding() && time.Since(t.grew) > quietFor {
			records, from := t.last()
			return true, t.put(ctx, records, from)
		}
		r.to.Rest(t.id)
		if time.Since(t.grew) > keptOpen && r.open > mostOpen {
			t.close()
			r.open--
		}
		return false, nil
	}
	if key, _, err := identify(t.file.File, r.files.Ends); err != nil || key != t.key { // it was truncated, and has grown since
		if err == nil {
			t.noteTruncated()
		}
		t.abandon()
		return false, err
	}
	t.read, t.grew = t.read+int64(len(chunk)), time.Now()
	t.measure(t.largest)
	if err := r.remember(t, t.file); err != nil {
		return false, err
	}
	if !r.files.Ends {
		t.before = append(t.before, chunk[max(len(chunk)-lastBytes, 0):]...)
		t.before = bytes.Clone(t.before[max(len(t.before)-lastBytes, 0):])
	} else if t.read >= t.size {
		t.close()
	}
	records, from := t.add(chunk)
	return true, t.put(ctx, records, from)
}

// more reads the next chunk, and reports whether it follows the text that was read before. A file that was
// overwritten with the same header keeps its key.
func (t *tail) more(file *content) (chunk []byte, follows bool, err error) {
	size := t.size
	if info, err := file.Stat(); err == nil && file.unpack == nil {
		size = info.Size()
	}
	before := int64(len(t.before))
	chunk, err = file.read(t.read-before, before+min(chunkBytes, max(size-t.read, 0)))
	chunk, follows = bytes.CutPrefix(chunk, t.before)
	if follows && len(chunk) > 0 {
		t.measure(size)
	}
	return chunk, follows, err
}

// finish delivers the last records of files that end without a newline.
func (r *tailer) finish(ctx context.Context) error {
	for _, t := range r.order {
		reason := "the last line has no newline yet"
		if t.holding() {
			reason = "the last record may get more lines"
		}
		record, from := t.last()
		if len(record) == 0 {
			continue
		}
		if r.files.Postponed != nil && !t.compressed() && justChanged(t.of) {
			r.files.Postponed(t.name, reason)
			continue
		}
		if err := t.put(ctx, record, from); err != nil {
			return err
		}
		r.to.Rest(t.id)
	}
	return nil
}

// names reads the column names from the header.
func (t *tail) names(of *pb.Source) error {
	if len(t.text.Columns) == 0 {
		return nil
	}
	start, err := t.file.read(0, headBytes)
	if err != nil {
		return err
	}
	_, header := t.text.Head(start, false)
	text, err := source.Decoded(bytes.NewReader(header), of)
	if err == nil {
		start, err = io.ReadAll(text)
	}
	if err != nil {
		return err
	}
	names, _ := t.text.Fields(start)
	for i, name := range names {
		names[i] = strings.TrimSpace(name)
	}
	if len(header) > 0 && !slices.Contains(names, "") && !slices.EqualFunc(names, t.text.Columns, sqlname.Equal) {
		t.columns = names
	}
	return nil
}

// abandon stops reading a file, until a listing finds that it has grown.
func (t *tail) abandon() {
	t.close()
	t.size = t.read
}

func (t *tail) close() {
	if t.file != nil {
		t.file.Close()
		t.file = nil
	}
}
