package sql

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// byPathBytes is the mean size of files from which DuckDB reads them by their
// paths. To open a smaller one costs more than to copy it.
const byPathBytes = 1 << 20

// run of parts that one relation reads.
type partRun struct {
	parts []processor.Part
	// byPath says that DuckDB reads their files itself.
	byPath bool
	// newline ends the records of files that are read by path.
	newline string
}

// text runs the query over CSV or JSON text: files are read where they lie, or
// gathered in one text. Where neither does for all of a batch, its parts are
// loaded into a table one after the other.
func (r *run) oldText(ctx context.Context) error {
	runs, err := r.partRuns(ctx)
	if err != nil {
		return err
	}
	err = r.with(ctx, r.textKind(runs), func(i *instance) error {
		read := r.overText
		if gathered(runs) > 1 {
			read = r.loaded
		}
		err := read(ctx, i, runs)
		if isBad(err) {
			return r.refusal(ctx, i, err)
		}
		return err
	})
	for _, run := range runs {
		for _, part := range run.parts {
			if run.byPath {
				err = errors.Join(part.Check(), err)
			}
		}
	}
	return err
}

// gathered is how many runs need the instance's own file.
func gathered(runs []partRun) (n int) {
	for _, run := range runs {
		if !run.byPath {
			n++
		}
	}
	return n
}

// regular says that the text may be cut behind any newline that is not quoted, and
// that parts may lie behind each other.
func (r *run) regular() bool {
	return r.in.Format == pb.Format_FORMAT_JSON && !r.in.Documents || r.in.Format == pb.Format_FORMAT_CSV && format.Regular(r.in.Csv)
}

// partRuns finds out by which way each part reaches DuckDB.
func (r *run) partRuns(ctx context.Context) ([]partRun, error) {
	var runs []partRun
	large := r.large() || len(r.virtual()) > 0
	for _, part := range r.in.Parts {
		next := partRun{parts: []processor.Part{part}, byPath: readable(part) && (large || !r.regular())}
		if next.byPath && r.in.Format == pb.Format_FORMAT_CSV {
			var err error
			if next.newline, err = r.newlineOf(ctx, part); err != nil {
				return nil, err
			}
		}
		if last := len(runs) - 1; last >= 0 && r.joins(runs[last], next) {
			runs[last].parts = append(runs[last].parts, part)
			continue
		}
		runs = append(runs, next)
	}
	return runs, nil
}

// readable says that DuckDB can read a part's file by its path.
func readable(part processor.Part) bool { return part.Plain && part.Check != nil }

// large says that all parts are files that are worth opening.
func (r *run) large() bool {
	bytes := int64(0)
	for _, part := range r.in.Parts {
		if !readable(part) {
			return false
		}
		bytes += part.Bytes
	}
	return bytes >= byPathBytes*int64(len(r.in.Parts))
}

// joins says that two runs have one reader.
func (r *run) joins(a, b partRun) bool {
	return a.byPath == b.byPath && a.newline == b.newline && (a.byPath || r.regular() && len(r.virtual()) == 0) && sameNames(a.parts[0].Columns, b.parts[0].Columns)
}

func sameNames(a, b []*pb.Column) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if a[i].GetName() != b[i].GetName() {
			return false
		}
	}
	return true
}

// newlineOf finds what ends the records of a file: what ends its first one.
func (r *run) newlineOf(ctx context.Context, part processor.Part) (string, error) {
	if style := r.in.Csv.GetNewLine(); style != "" {
		return style, nil
	}
	text, err := part.All(ctx)
	if err != nil {
		return "", err
	}
	defer text.Close()
	head := make([]byte, headBytes)
	n, err := readFull(text, head)
	return newlineStyle(format.NewDialect(r.in.Csv), head[:n]), err
}

// textKind is what the runs need of an instance.
func (r *run) textKind(runs []partRun) kind {
	k := kind{text: gathered(runs) > 0}
	for _, run := range runs {
		k.files = k.files || run.byPath
		for _, part := range run.parts {
			if !run.byPath {
				k.bytes += part.Bytes + 1
			}
		}
	}
	return k
}

// relation is how DuckDB reads files of this batch.
func (r *run) relation(parts []processor.Part, csv *pb.Csv, paths ...string) relation {
	declared := r.program && len(r.q.columns) > 0
	t := relation{paths: paths, format: r.in.Format, csv: csv, whole: r.in.Documents, sampled: r.in.Sampled || declared, declared: declared, exact: r.q.exact.Load(), longest: min(usualRecord, r.in.MaxRecordBytes)}
	own, virtual := parts[0].Columns, r.virtual()
	if own == nil {
		own = r.in.Columns
	}
	if own == nil {
		own = r.columns
	}
	for _, c := range own {
		t.columns = append(t.columns, r.typed(c, virtual))
	}
	for _, name := range virtual {
		if t.virtual == nil {
			t.virtual = map[string]string{}
		}
		t.virtual[name] = virtualValue(name, parts)
	}
	return t
}

// typed is a column of a file as the batch has it.
func (r *run) typed(own *pb.Column, virtual []string) *pb.Column {
	for _, c := range r.columns {
		if strings.EqualFold(c.GetName(), own.GetName()) && !slices.Contains(virtual, c.GetName()) {
			return &pb.Column{Name: own.GetName(), Type: c.GetType(), Member: c.Member, TimeFormat: c.TimeFormat}
		}
	}
	return &pb.Column{Name: own.GetName(), Type: "VARCHAR"}
}

// overText runs the query over the runs, at most one of which is gathered.
func (r *run) overText(ctx context.Context, i *instance, runs []partRun) error {
	var relations []relation
	var g *gatheredText
	for _, run := range runs {
		t, text, err := r.open(ctx, i, run)
		if err != nil {
			return err
		}
		if text != nil {
			g = text
		}
		if t != nil {
			relations = append(relations, *t)
		}
	}
	if len(relations) == 0 {
		return r.empty(ctx)
	}
	if i.tail != nil && !r.loading {
		if err := r.spread(ctx, i, relations); err != nil {
			return err
		}
	}
	err := r.querying(ctx, i, relations, "")
	if isBad(err) {
		err = r.without(ctx, i, relations, g, err)
	}
	return err
}

// size is about how many bytes the batch has.
func (r *run) size() (bytes int64) {
	for _, part := range r.in.Parts {
		bytes += part.Bytes
	}
	return bytes
}

// open makes a relation of a run; none where it holds no text.
func (r *run) open(ctx context.Context, i *instance, run partRun) (*relation, *gatheredText, error) {
	if run.byPath {
		var paths []string
		for _, part := range run.parts {
			if err := part.Check(); err != nil { // DuckDB would block on a pipe
				return nil, nil, err
			}
			paths = append(paths, part.Name)
		}
		t := r.relation(run.parts, withNewline(r.in.Csv, run.newline), paths...)
		t.roots = r.q.engine.opts.Roots
		return &t, nil, nil
	}
	g, err := r.gather(ctx, i.mem, run.parts)
	if err != nil || len(g.mem.Bytes()) == 0 {
		return nil, nil, err
	}
	t := r.relation(run.parts, g.csv, i.mem.Path())
	if t.declared {
		err = t.spell(ctx, i.db, g.mem.Bytes(), r.in.MaxRecordBytes)
	}
	return &t, g, err
}

// querying runs the query over relations: first with small buffers, where no record
// is likely to be long.
func (r *run) querying(ctx context.Context, i *instance, relations []relation, more string) error {
	if more == "" {
		if err := r.complete(ctx, relations); err != nil {
			return err
		}
	}
	err := r.reading(ctx, i, relations, more)
	if isBad(err) && relations[0].share > 0 { // a thread may have begun within quotes
		for k := range relations {
			relations[k].share = 0
		}
		err = r.reading(ctx, i, relations, more)
	}
	if !isLong(err) || relations[0].longest >= r.in.MaxRecordBytes {
		return err
	}
	for k := range relations {
		relations[k].longest = r.in.MaxRecordBytes
	}
	return r.reading(ctx, i, relations, more)
}

// reading is readOnce, and once more where a quick look at values was not enough.
func (r *run) reading(ctx context.Context, i *instance, relations []relation, more string) error {
	err := r.readOnce(ctx, i, relations, more)
	if err == nil || !said(err, notSure) {
		return err
	}
	r.q.exact.Store(true) // most numbers are like that one
	for k := range relations {
		relations[k].exact = true
	}
	return r.readOnce(ctx, i, relations, more)
}

// readOnce makes the table `batch` of relations, unless it is there from the batch
// before, and runs the query; or adds them to it, while it is loaded. Text that ends
// between quotes is refused first.
func (r *run) readOnce(ctx context.Context, i *instance, relations []relation, more string) error {
	if more == "" {
		if err := closed(relations); err != nil {
			return err
		}
	}
	selects := make([]string, len(relations))
	for k, t := range relations {
		selects[k] = t.as(r.columns, more)
	}
	view := strings.Join(selects, " UNION ALL ")
	if r.loading {
		err := i.db.Exec(ctx, "INSERT INTO batch "+view)
		if err == nil {
			r.read(i.db.Scanned(len(relations)), 0)
		}
		return err
	}
	if i.text != view {
		if err := i.define(ctx, view); err != nil {
			return err
		}
		i.text = view
	}
	if err := r.query(ctx, i); err != nil {
		return err
	}
	r.read(i.db.Scanned(len(relations)), r.size())
	return nil
}

// loaded runs the query over a table that the runs are loaded into.
func (r *run) loaded(ctx context.Context, i *instance, runs []partRun) error {
	if err := i.store(ctx, "("+duckdb.ColumnList(r.columns)+")"); err != nil {
		return err
	}
	r.loading = true
	for _, run := range runs {
		err := r.overText(ctx, i, []partRun{run})
		if run.byPath && r.worthGathering(err) {
			run.byPath = false
			err = r.overText(ctx, i, []partRun{run})
		}
		if err != nil {
			return err
		}
	}
	r.loading = false
	r.read(0, r.size())
	if err := r.query(ctx, i); err != nil {
		return err
	}
	return i.clear(ctx)
}

// refusal is the failure of a batch whose text DuckDB can't read, with the file that
// it names.
func (r *run) refusal(ctx context.Context, i *instance, err error) error {
	name := "the batch's text"
	if len(r.in.Parts) == 1 && r.in.Parts[0].Name != "" {
		name = r.in.Parts[0].Name
	}
	message, file := told(err, name), fileNamed.FindStringSubmatch(err.Error())
	switch {
	case file == nil:
	case r.in.Format == pb.Format_FORMAT_JSON:
		if n := malformed(ctx, i.db, file[1], r.in.MaxRecordBytes); n > 0 {
			return processor.Fatal("%s, line %d: %s", file[1], n, jsonReason(err))
		}
	case !strings.Contains(message, file[1]):
		message = memoryPath.ReplaceAllLiteralString(file[1], name) + ": " + message
	}
	return processor.Fatal("%s", message)
}

// fileNamed is how a message about text says where it is.
var fileNamed = regexp.MustCompile(`(?:\n  file = |in file ")([^"\n]*)`)
