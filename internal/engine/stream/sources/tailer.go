package sources

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// tailer reads files as they grow.
type tailer struct {
	files *Files
	text  Text
	from  Positions
	to    *Buffer
	known map[string]*tail // the followed files, by key
	order []*tail          // in the order of discovery
	round []*tail          // the files whose turn in the current round has not ended; see readInTurns
	open  int              // how many files are open
	paths map[string]entry // the last listing

	started bool // the first listing is complete
}

// entry is a listed file, with its key.
type entry struct {
	size, modified int64
	key            string
}

// tail is a followed file and its read position.
type tail struct {
	cutter
	key      string           // identifies the file across renames; see identify
	of       *workpb.Fragment // the file's entry in the listing
	file     *content         // nil while the file is closed
	size     int64            // the file's size in the last listing
	largest  int64            // the largest size that was seen
	read     int64            // bytes read
	before   []byte           // the last bytes that were read; empty if the input is finite
	grew     time.Time        // when the file was discovered, or when data that was appended later was last read
	gone     bool             // the file was missing from the last listing
	replaced bool             // a file with the same key has replaced it
	dropped  bool             // the file is no longer followed

	firstSize int64 // the file's size when it was discovered
	lastSize  int64 // the file's size at the last read
	turnEnd   int64 // the position at which the file's current turn ends; 0 between turns

	formerPath string // the file's path before any log rotation
	truncated  bool   // see noteTruncated
}

// lookUntilSteady calls r.look, and retries if a file was renamed during the call.
func (r *tailer) lookUntilSteady(ctx context.Context) (err error) {
	for range listAgain {
		if err = r.look(ctx); !errors.Is(err, errRenamed) {
			break
		}
	}
	return err
}

// look finds new, renamed, replaced and deleted files.
func (r *tailer) look(ctx context.Context) error {
	list, err := r.files.list(ctx)
	if err != nil {
		return err
	}
	seen := map[string]bool{}
	before := r.paths
	r.paths = make(map[string]entry, len(list))
	var arrivals []arrival
	for _, fragment := range list {
		if fragment.GetSizeBytes() == 0 {
			continue
		}
		now := entry{fragment.GetSizeBytes(), fragment.GetModifiedUnixNanos(), ""}
		now.key = before[fragment.GetPath()].key
		if t := r.known[now.key]; t != nil && !t.replaced &&
			now == before[fragment.GetPath()] && time.Since(time.Unix(0, now.modified)) > settled {
			seen[now.key] = true
			r.paths[fragment.GetPath()] = now
			t.size = now.size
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
		if old := r.known[now.key]; old != nil && old.key != key && placeOf(old.key) == placeOf(key) {
			old.noteTruncated()
		}
		if t := r.known[key]; t != nil {
			err = r.revisit(t, fragment, file)
		} else if !seen[key] {
			arrivals = append(arrivals, arrival{fragment, key, file.size(fragment)})
		}
		file.Close()
		if err != nil {
			return err
		}
		now.key = key
		seen[key] = true
		r.paths[fragment.GetPath()] = now
	}
	for _, t := range r.order {
		t.gone = !seen[t.key] || r.known[t.key] != t
	}
	inputs := source.InputsOf(r.files.Source, list, source.Options{Roots: r.files.Roots})
	moved, err := r.admit(ctx, inputs, arrivals)
	if err == nil {
		r.to.setPaths(inputs, r.order, moved)
		r.to.markRotated(r.order)
		r.reportExisting()
	}
	return err
}

// revisit checks an already followed file against a new listing. If the file was overwritten, it becomes a new
// fragment.
func (r *tailer) revisit(t *tail, listed *workpb.Fragment, file *content) (err error) {
	size := file.size(listed)
	follows := true
	if size == t.read && listed.GetModifiedUnixNanos() != t.of.GetModifiedUnixNanos() {
		if _, follows, err = t.more(file); err != nil {
			return err
		}
	}
	if size < t.read || t.replaced || !follows {
		t.noteTruncated()
		t.abandon()
		r.from[t.id] = t.at
		t = r.add(t.key, r.newID(t.key), listed)
	}
	r.update(t, listed, size)
	return nil
}

// update takes a file's name and size from a listing.
func (r *tailer) update(t *tail, listed *workpb.Fragment, size int64) {
	t.of = listed
	t.size = size
	t.modified = time.Unix(0, listed.GetModifiedUnixNanos())
	// Data that exists at the first listing is a backlog, so don't count it toward the arrival rate.
	if !r.started {
		t.largest = listed.GetSizeBytes()
	}
	t.measure(size)
	r.to.SetName(t.id, listed.GetName())
}

// reportExisting tells the buffer which fragments still have a file.
func (r *tailer) reportExisting() {
	existing := map[string]bool{}
	for _, t := range r.order {
		// A file that no longer matches the pattern counts as existing while it is open, because it may still
		// grow.
		if !t.gone || t.file != nil {
			existing[t.id] = true
		}
	}
	for _, id := range r.to.list(existing) {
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

// add starts to follow a file as the fragment with the given ID. Reading starts at that fragment's saved position.
func (r *tailer) add(key, id string, listed *workpb.Fragment) *tail {
	at := r.from[id]
	t := &tail{key: key, read: at, cutter: cutter{text: r.text, id: id, at: at, name: listed.GetName(), to: r.to}, grew: time.Now()}
	t.formerPath = formerPath(listed.GetPath())
	t.firstSize = listed.GetSizeBytes()
	if at > 0 && !r.files.Ends {
		t.before = []byte{r.text.Newline()} // a saved position always follows a newline, so expect one there
	}
	r.known[key], r.order = t, append(r.order, t)
	r.to.SetName(id, t.name)
	r.to.Expect(id)
	return t
}

// drop stops following a file that is gone. If the file comes back, reading continues at its last position.
func (r *tailer) drop(t *tail) {
	t.close()
	t.dropped = true
	r.from[t.id] = t.at
	if r.known[t.key] == t && !t.replaced {
		delete(r.known, t.key)
	}
}

func (t *tail) compressed() bool { return t.size == math.MaxInt64 }

// read reads at most one chunk of each file, and reports whether any has grown.
func (r *tailer) read(ctx context.Context) (grown bool, err error) {
	r.open = 0
	for _, t := range r.order {
		if t.file != nil {
			r.open++
		}
	}
	if r.to.FileByFile {
		grown, err = r.readInTurns(ctx)
	} else {
		grown, err = r.readTogether(ctx)
	}
	r.order = slices.DeleteFunc(r.order, func(t *tail) bool { return t.dropped })
	return grown, err
}

// readTogether reads one chunk of each file.
func (r *tailer) readTogether(ctx context.Context) (grown bool, _ error) {
	for _, t := range r.order {
		more, err := r.advance(ctx, t)
		if err != nil {
			return false, err
		}
		grown = grown || more
	}
	return grown, nil
}

// advance reads a file's next chunk. At the file's end, it finishes a finite file, and drops a file that is gone.
func (r *tailer) advance(ctx context.Context, t *tail) (grown bool, err error) {
	if grown, err = r.readOn(ctx, t); err != nil {
		return false, err
	}
	if r.files.Ends && (!grown || t.file == nil) {
		return grown, t.finish(ctx)
	}
	if !grown && t.gone && (t.file == nil || time.Since(t.grew) > keptOpen) {
		r.to.Rest(t.id) // a truncated file may not have rested since its last record
		r.drop(t)
	}
	return grown, nil
}

// reopen opens a closed file if it has grown, or if it may still grow and fewer than mostOpen files are open.
// Otherwise t.file stays nil.
func (r *tailer) reopen(t *tail) error {
	if t.size <= t.read && (t.gone || r.files.Ends || r.open >= mostOpen) {
		r.to.Rest(t.id)
		return nil
	}
	file, key, err := r.files.open(t.of)
	if err != nil && !errors.Is(err, errNoText) {
		return err
	}
	// Another file now has this name. Leave it for the next listing to find.
	t.file = file
	if key != t.key {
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
			if err := t.remember(t.file); err != nil {
				return false, err
			}
			return true, t.put(ctx, records, from)
		}
		t.pause()
		if time.Since(t.grew) > keptOpen && r.open > mostOpen {
			t.close()
			r.open--
		}
		return false, nil
	}
	if key, _, err := identify(t.file.File, r.files.Ends); err != nil || key != t.key { // the file was truncated and has grown again
		if err == nil {
			t.noteTruncated()
		}
		t.abandon()
		return false, err
	}
	t.read += int64(len(chunk))
	if t.read > t.firstSize {
		t.grew = time.Now()
	}
	t.measure(t.largest)
	records, from := t.add(chunk)
	if err := t.remember(t.file); err != nil {
		return false, err
	}
	if !r.files.Ends {
		t.before = append(t.before, chunk[max(len(chunk)-lastBytes, 0):]...)
		t.before = bytes.Clone(t.before[max(len(t.before)-lastBytes, 0):])
	} else if t.read >= t.size {
		t.close()
	}
	return true, t.put(ctx, records, from)
}

// more reads the next chunk of a file. It also reports whether the bytes just before the chunk are unchanged since
// the last read. This detects a file that was overwritten with the same first line, and therefore still has the
// same key.
func (t *tail) more(file *content) (chunk []byte, follows bool, err error) {
	size := t.size
	if info, err := file.Stat(); err == nil && file.unpack == nil {
		size = info.Size()
	}
	t.lastSize = size
	end := size
	if t.read < t.turnEnd {
		end = min(size, t.turnEnd)
	}
	before := int64(len(t.before))
	chunk, err = file.read(t.read-before, before+min(chunkBytes, max(end-t.read, 0)))
	chunk, follows = bytes.CutPrefix(chunk, t.before)
	if follows && len(chunk) > 0 {
		t.measure(size)
	}
	return chunk, follows, err
}

// finish delivers the last record of a finite file, if that record has no newline or has several lines.
func (t *tail) finish(ctx context.Context) error {
	record, from := t.last()
	if err := t.put(ctx, record, from); err != nil {
		return err
	}
	t.to.Rest(t.id)
	return nil
}

// names reads the column names from the header.
func (t *tail) names(of *pb.Source) error {
	if len(t.text.Columns) == 0 {
		return nil
	}
	start, err := t.file.read(0, headBytes)
	if err != nil || len(withoutHole(start)) < len(start) { // leading NUL bytes mean that truncation has removed the header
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
