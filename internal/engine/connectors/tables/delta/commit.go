package delta

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/google/uuid"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxStalls limits how often a commit is retried when the next version's file exists but can't be read. That
// happens in a bucket, which reports a name as taken while another writer's request for that name is still in
// progress.
const maxStalls = 10

// engine is the name by which a commit says that Millrace has made it.
const engine = "Millrace"

// Committed implements lake.Committer.
func (t *Table) Committed(ctx context.Context, writer string) (int64, error) {
	s, err := t.currentOrEmpty(ctx)
	if err != nil {
		return -1, err
	}
	return s.epochOf(writer), nil
}

func (s *state) epochOf(writer string) int64 {
	if last := s.txns[writer]; last != nil {
		return last.Epoch
	}
	return -1
}

// NewFolder implements lake.Committer.
func (t *Table) NewFolder(context.Context) (string, error) { return t.folder, nil }

func (t *Table) currentOrEmpty(ctx context.Context) (*state, error) {
	s, err := t.current(ctx)
	if errors.Is(err, fs.ErrNotExist) {
		return emptyState(), nil
	}
	return s, err
}

// Commit implements lake.Committer. It creates the log file of the next version. If another writer creates that
// file first, Commit checks the other commit for conflicts, and then tries the following version.
func (t *Table) Commit(ctx context.Context, c *lake.Change) error {
	var d *draft
	for stalls := 0; ; {
		s, err := t.currentOrEmpty(ctx)
		if err != nil {
			return err
		}
		if c.IsSettled(s.epochOf(c.Writer)) {
			return nil
		}
		if d == nil {
			if d, err = t.draft(ctx, c, s); err != nil {
				return err
			}
		} else if s.version != d.checked {
			stalls = 0
		} else {
			stalls++
			if stalls > maxStalls {
				return fmt.Errorf("%s is taken, but can't be read", t.inLog(commitName(s.version+1)))
			}
		}
		if err := cmp.Or(c.Confirm(ctx), t.rebase(ctx, d, s)); err != nil {
			return err
		}
		content := d.encode(s, time.Now())
		if err := t.storage.Create(ctx, t.inLog(commitName(s.version+1)), content); err == nil {
			return t.committed(ctx, s, content)
		} else if !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
}

// committed updates the cached state after this Table has committed the given content on top of s. It also writes
// a checkpoint if one is due.
func (t *Table) committed(ctx context.Context, s *state, content []byte) error {
	c, err := t.parseCommit(s.version+1, content)
	if err != nil {
		return err
	}
	if s, err = t.advance(s, c); err != nil {
		return err
	}
	t.lock.Lock()
	t.latest = s
	t.lock.Unlock()
	t.checkpointIfDue(ctx, s)
	return nil
}

// draft is a change, converted to the log's actions.
type draft struct {
	*lake.Change
	// protocol and metadata describe the table after the commit. They are nil unless the commit sets its columns.
	protocol *protocol
	metadata *metadata
	schema   *schema
	adds     []*add
	removes  []*add

	// partitions holds the partitions from which the change removes files, by partitionKey. Other writers must not
	// change them.
	partitions map[string]bool
	files      map[string]bool // the base snapshot's files in those partitions, by path
	checked    int64           // the last version that is known not to conflict
}

// draft converts a change to a draft, given the latest state.
func (t *Table) draft(ctx context.Context, c *lake.Change, latest *state) (_ *draft, err error) {
	d := &draft{Change: c, partitions: map[string]bool{}, files: map[string]bool{}, checked: -1}
	base := emptyState()
	if c.Base == nil {
		err = t.setColumns(d, &protocol{ReaderVersion: 1, WriterVersion: 2}, newMetadata(c.PartitionBy), c.Columns)
	} else {
		if base, err = t.baseOf(ctx, d, latest); err != nil {
			return nil, err
		}
		d.checked = base.version
		err = t.fit(d, base)
	}
	if err != nil {
		return nil, err
	}
	for _, file := range c.Add {
		a, err := t.newAdd(d.schema, file)
		if err != nil {
			return nil, err
		}
		d.adds = append(d.adds, a)
		if c.Replaces == lake.ReplacesPartitions {
			d.partitions[d.partitionKey(a)] = true
		}
	}
	if !d.isAppend() {
		err = t.claim(ctx, d, base)
	}
	return d, err
}

// baseOf returns the state of the table that a change was made for. For an append, it returns the latest state
// instead, because an append depends only on the table's columns. That matters for a stream, whose base version
// may be long gone.
func (t *Table) baseOf(ctx context.Context, d *draft, latest *state) (*state, error) {
	if !d.isAppend() {
		return t.stateOf(ctx, d.Base)
	} else if latest.version < 0 {
		return nil, t.refuse("is gone")
	}
	return latest, nil
}

func (d *draft) isAppend() bool { return len(d.Remove) == 0 && d.Replaces == lake.ReplacesNothing }

// newAdd returns the action that adds a file.
func (t *Table) newAdd(s *schema, file *lake.File) (*add, error) {
	path, err := lake.Within(t.folder, file.Path)
	if err != nil {
		return nil, processor.Fatal("%v", err)
	}
	relative, _ := location.Inside(lake.Canonical(t.folder), path)
	a := &add{
		Path:            escape(relative),
		Size:            file.Size,
		DataChange:      new(true),
		Stats:           s.formatStats(file),
		PartitionValues: map[string]*string{},
	}
	for _, c := range s.partitions {
		value, ok := lookUp(file.Values, c.name)
		if !ok {
			return nil, t.refuse("is partitioned by %s, and the file %s has no value for it", c.name, file.Path)
		}
		if value != nil {
			text, ok := c.canonical(*value)
			if *value == "" {
				return nil, t.refuse("can't have the empty text in its partition column %s, because Delta reads that as NULL: select nullif(%[1]s, '')", c.name)
			} else if !ok || c.kind == "binary" || !utf8.ValidString(text) {
				return nil, t.refuse("can't have the %s %.200q in its partition column %s", c.duckType(), *value, c.name)
			}
			value = &text
		}
		a.PartitionValues[c.stored] = value
	}
	return a, nil
}

// escape returns a relative path as a URI, spelled as the deltalake library would spell it. With any other
// spelling, that library fails to remove the old rows when it updates the file. Unlike the library, escape also
// escapes a colon, which could look like the end of a URI scheme.
func escape(path string) string { return respelled.Replace((&url.URL{Path: path}).EscapedPath()) }

var respelled = strings.NewReplacer("%21", "!", "%27", "'", "%28", "(", "%29", ")", ":", "%3A")

// partitionKey identifies a file's partition, regardless of how the file's writer spelled the values.
func (d *draft) partitionKey(a *add) string {
	// Ignore the error. A file with invalid values gets a key that matches none of the partitions in d.partitions.
	values, _ := d.schema.values(a.PartitionValues)
	key, _ := json.Marshal(values) // can't fail: the values are strings
	return string(key)
}

func (d *draft) claims(a *add) bool {
	return d.Replaces == lake.ReplacesAll || d.partitions[d.partitionKey(a)]
}

// claim finds the files of the base state that a change removes. It also records the partitions of those files,
// and all other files in these partitions, so that conflicts can be detected later.
func (t *Table) claim(ctx context.Context, d *draft, base *state) error {
	live, _, err := t.replay(ctx, base, "add")
	if err != nil {
		return err
	}
	wanted := map[string]bool{}
	for _, file := range d.Remove {
		wanted[lake.Canonical(file.Path)] = true
	}
	for _, a := range live {
		if _, err := base.schema.values(a.PartitionValues); err != nil {
			return t.damaged("the file %.200q %v", a.Path, err)
		}
		if path := identify(t.folder, a.Path); wanted[path] || d.claims(a) {
			d.removes = append(d.removes, a)
			delete(wanted, path)
		}
	}
	for path := range wanted {
		return t.refuse("no longer has the file %s, which the job must replace: another writer has compacted, updated or deleted its rows", path)
	}
	for _, a := range d.removes {
		d.partitions[d.partitionKey(a)] = true
	}
	for _, a := range live {
		if d.claims(a) {
			d.files[identify(t.folder, a.Path)] = true
		}
	}
	return nil
}

// rebase checks that a draft can be committed on top of a state.
func (t *Table) rebase(ctx context.Context, d *draft, s *state) error {
	if d.Base == nil && s.version < 0 {
		return nil
	} else if s.version < max(d.checked, 0) {
		return t.refuse("is gone, or has lost versions")
	}
	if err := t.fit(d, s); err != nil {
		return err
	}
	if len(d.removes) > 0 && s.metadata.isOn("delta.appendOnly") {
		return t.refuse("is append-only (delta.appendOnly), so its rows can't be replaced")
	}
	if !d.isAppend() {
		commits, err := t.commitsAfter(ctx, d.checked, s)
		if err != nil {
			return err
		}
		for _, c := range commits {
			if slices.ContainsFunc(c.actions, func(a action) bool { return d.conflicts(t.folder, a) }) {
				return t.refuse("was changed by another writer in version %d%s, where this job replaces rows. Nothing was committed: run the job again",
					c.version, c.operation())
			}
		}
	}
	d.checked = s.version
	return nil
}

// fit checks that a draft's files may be added to the table in state s. It gives the draft the schema that the table
// has afterwards, and the actions that change the table to it.
func (t *Table) fit(d *draft, s *state) error {
	partitionBy := d.PartitionBy // without a base, another writer has just created the table
	if d.Base != nil {
		partitionBy = d.Base.PartitionBy
		if s.metadata.ID != d.Base.ID {
			return t.replaced()
		}
	}
	columns, ok := d.ColumnsAfter(t.snapshotOf(s))
	if !ok || !slices.Equal(s.schema.partitionBy, partitionBy) {
		return t.refuse("was given other columns or partitions while the job ran. Nothing was committed: run the job again")
	}
	if err := t.checkWritable(s); err != nil {
		return err
	}
	if lake.Same(columns, s.schema.fields) {
		d.protocol = nil
		d.metadata = nil
		d.schema = s.schema
		return nil
	}
	if !lake.Holds(columns, s.schema.fields) && slices.Contains(s.protocol.WriterFeatures, "clustering") {
		return t.refuse("is clustered, so Millrace can't replace its columns: give the result the table's columns and types, or write a new table")
	}
	return t.setColumns(d, s.protocol, s.metadata, columns)
}

// setColumns makes a draft give other columns to a table with the given protocol and metadata.
func (t *Table) setColumns(d *draft, p *protocol, m *metadata, columns []lake.Field) (err error) {
	d.protocol, d.metadata, err = withColumns(p, m, columns)
	if err != nil {
		return err
	}
	d.schema, err = parseSchema(d.protocol, d.metadata)
	if err != nil {
		return t.refuse("can't get the result's columns: it %v", err)
	}
	return nil
}

// conflicts reports whether another writer's action changes one of the partitions that the draft removes files
// from.
func (d *draft) conflicts(folder string, a action) bool {
	if a.Remove != nil {
		return d.files[identify(folder, a.Remove.Path)]
	}
	return a.Add != nil && d.claims(a.Add)
}

// encode returns the content of the commit that applies the draft on top of a state.
func (d *draft) encode(s *state, now time.Time) []byte {
	millis := now.UnixMilli()
	mode := "Overwrite"
	if d.isAppend() {
		mode = "Append"
	}
	// Mark an append as blind, which means that it read nothing from the table. Spark's concurrent updates then
	// don't conflict with it.
	info := &commitInfo{Timestamp: millis, Operation: "WRITE", Parameters: object{"mode": mode}, IsBlindAppend: d.isAppend(), Engine: engine}
	if s.recordsTimes() {
		info.InCommitTimestamp = max(millis, s.time.UnixMilli()+1)
	}
	actions := []action{{Info: info}}
	if s.version < 0 {
		d.metadata.ID = uuid.NewString()
		d.metadata.Created = &millis
	}
	if d.metadata != nil {
		// Repeat no protocol that the table has already, because Spark's writers fail beside any protocol action.
		if d.protocol != s.protocol {
			actions = append(actions, action{Protocol: d.protocol})
		}
		actions = append(actions, action{Metadata: d.metadata})
	}
	actions = append(actions, action{Txn: &txn{d.Writer, d.Epoch, &millis}})
	for _, a := range d.removes {
		actions = append(actions, action{Remove: &remove{
			Path:            a.Path,
			Deleted:         &millis,
			DataChange:      new(true),
			Extended:        true,
			PartitionValues: a.PartitionValues,
			Size:            &a.Size,
			Vector:          a.Vector,
		}})
	}
	for _, a := range d.adds {
		a.Modified = millis
		actions = append(actions, action{Add: a})
	}
	var content bytes.Buffer
	for _, a := range actions {
		_ = json.NewEncoder(&content).Encode(a) // can't fail: all values are valid
	}
	return content.Bytes()
}
