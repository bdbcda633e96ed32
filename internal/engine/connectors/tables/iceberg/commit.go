package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// writtenFormat is the only Iceberg format version that commits support.
	writtenFormat = 2
	// epochProperty is the first part of the name of the table property that holds a writer's last epoch. The
	// second part is the writer's name. The epoch can't go into a snapshot's summary, because snapshots expire.
	epochProperty = "millrace.epoch."
	// writerProperty is the key in a snapshot's summary that holds the name of the snapshot's writer.
	writerProperty = "millrace.writer"
	// maxRaces limits how often one commit is retried because another writer committed first.
	maxRaces = 200
	// maxFailures limits how often one commit's request may fail for reasons other than a race with another
	// writer.
	maxFailures = 3
	// longestPause limits the random pause between two attempts.
	longestPause = time.Second
)

// object is a JSON object in a request.
type object = map[string]any

// CheckWritable implements lake.Committer. The snapshot must come from this table's Snapshot method.
func (c *inCatalog) CheckWritable(*lake.Snapshot) error {
	m := c.loaded.Load()
	if m == nil { // no metadata is loaded yet, so leave the check to Commit
		return nil
	}
	if _, err := m.writable(); err != nil || m.Current == noSnapshot {
		return err
	}
	// An append must read the current list of manifests.
	if _, err := (reader{metadata: m}).resolve(m.byID[m.Current].List); err != nil {
		return processor.Fatal("can't append to the Iceberg table %s, because %v, as with write.metadata.path: write to a new table", m.name, err)
	}
	return nil
}

// writable returns the current schema. It returns an error if the table has a feature that an append would have to
// support.
func (m *metadata) writable() (*schema, error) {
	refuse := func(format string, args ...any) (*schema, error) {
		return nil, processor.Fatal("can't append to the Iceberg table %s, because it has %s: write to a new table", m.name, fmt.Sprintf(format, args...))
	}
	if m.Format != writtenFormat {
		return refuse("format version %d, and only version %d is written", m.Format, writtenFormat)
	}
	schema, err := m.schema(m.SchemaID)
	if err != nil {
		return nil, err
	}
	if schema.fixed != "" {
		return refuse("the type fixed in the column %q", schema.fixed)
	}
	fields, known := m.specs[m.SpecID]
	if !known {
		return nil, damaged(m.path, fmt.Errorf("it lacks its partition spec %d", m.SpecID))
	}
	for _, f := range fields {
		c, isColumn := schema.column(f.Source)
		switch _, isKnown := parseTransform(f.Transform, c.t); {
		case f.Transform == void:
		case !isColumn:
			return refuse("partitions by the nested field %q", f.Name)
		case f.Transform != identity && !isKnown:
			return refuse("the partition transform %.40s of the column %q, which Millrace doesn't know", f.Transform, c.name)
		}
	}
	return schema, nil
}

// Committed implements lake.Committer.
func (c *inCatalog) Committed(ctx context.Context, writer string) (int64, error) {
	m, err := c.load(ctx)
	if errors.Is(err, fs.ErrNotExist) {
		return -1, nil
	} else if err != nil {
		return 0, err
	}
	return m.epochOf(writer)
}

func (m *metadata) epochOf(writer string) (int64, error) {
	text, has := m.Properties[epochProperty+writer]
	if !has {
		return -1, nil
	}
	epoch, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0, damaged(m.path, fmt.Errorf("its property %s is not a number", epochProperty+writer))
	}
	return epoch, nil
}

// Undone implements lake.Committer. It looks for the writer's last snapshot among the ancestors of the current one.
func (c *inCatalog) Undone(ctx context.Context, writer string) (bool, error) {
	m, err := c.load(ctx)
	if err != nil {
		return false, err
	}
	var own *snapshot
	for _, s := range m.byID {
		if s.Summary[writerProperty] == writer && (own == nil || s.Sequence > own.Sequence) {
			own = s
		}
	}
	s := m.byID[m.Current]
	for range m.Snapshots { // bound the loop, because a damaged table may have a cycle
		switch {
		case own == nil || s == own:
			return false, nil
		case s == nil || s.Parent == nil || s.Sequence < own.Sequence:
			return true, nil
		}
		s = m.byID[*s.Parent]
		if s == nil { // the parent snapshot has expired
			break
		}
	}
	return false, nil
}

// Replaced implements lake.Committer. It relies on the snapshots' summaries.
func (c *inCatalog) Replaced(ctx context.Context, writer string) (bool, error) {
	m, err := c.load(ctx)
	if err != nil {
		return false, err
	}
	s := m.byID[m.Current]
	for range m.Snapshots { // bound the loop, because a damaged table may have a cycle
		if s == nil || s.Parent == nil || s.Summary[writerProperty] == writer {
			break
		}
		keepsNone := s.Summary["total-data-files"] == cmp.Or(s.Summary["added-data-files"], "0")
		if keepsNone && s.counts("deleted-data-files") && s.Summary["operation"] != "replace" {
			return true, nil
		}
		s = m.byID[*s.Parent]
	}
	return false, nil
}

// NewFolder implements lake.Committer. It asks the catalog to stage the table without creating it, so that the
// catalog chooses the folder.
func (c *inCatalog) NewFolder(ctx context.Context) (string, error) {
	placeholder := object{"type": "struct", "fields": []object{{"id": 1, "name": "id", "type": "long", "required": false}}}
	m, err := c.create(ctx, object{"schema": placeholder, "stage-create": true})
	if statusOf(err) == http.StatusConflict { // another job has just created the table
		m, err = c.load(ctx)
	}
	if err != nil {
		return "", err
	}
	return m.folder, nil
}

// create asks the catalog to create a table. It also creates a missing namespace, just as other outputs create a
// missing folder.
func (c *inCatalog) create(ctx context.Context, request object) (*metadata, error) {
	r, err := c.configure(ctx)
	if err != nil {
		return nil, err
	}
	request["name"] = c.tableName
	request["properties"] = object{"format-version": strconv.Itoa(writtenFormat), lake.OwnProperty: "true"}
	m, err := c.callForTable(ctx, r.tables, request)
	if statusOf(err) != http.StatusNotFound {
		return m, err
	}
	for level := range c.namespace {
		err := c.call(ctx, r.namespaces, object{"namespace": c.namespace[:level+1]}, nil)
		if isLast := level == len(c.namespace)-1; err != nil && isLast && statusOf(err) != http.StatusConflict {
			return nil, err
		}
	}
	return c.callForTable(ctx, r.tables, request)
}

// loadOrCreate returns the table's metadata, and creates an empty table if there is none. If the process dies
// before it appends, the next attempt appends to that empty table.
func (c *inCatalog) loadOrCreate(ctx context.Context, change *lake.Change) (*metadata, error) {
	m, err := c.load(ctx)
	if !errors.Is(err, fs.ErrNotExist) {
		return m, err
	} else if change.Base != nil {
		return nil, processor.Fatal("%s was dropped while the job ran: run the job again", c.name)
	}
	schema, err := structOf(change.Columns)
	if err != nil {
		return nil, err
	}
	spec := partitionSpec{Fields: []partitionField{}}
	for i, name := range change.PartitionBy {
		at := slices.IndexFunc(change.Columns, func(f lake.Field) bool { return f.Name == name })
		if at < 0 {
			return nil, processor.Fatal("%s has no column %q to partition by", c.name, name)
		}
		spec.Fields = append(spec.Fields, partitionField{ID: firstPartitionID + int32(i), Name: name, Source: change.Columns[at].ID, Transform: "identity"})
	}
	// Stage the table first, to learn how the catalog spells the folder, for example with abfss:// or file:. Then
	// create it with that spelling.
	if m, err = c.create(ctx, object{"schema": schema, "stage-create": true}); err == nil {
		m, err = c.create(ctx, object{"schema": schema, "partition-spec": spec, "location": m.spell(change.Folder)})
	}
	// The table may exist despite the error, if another writer created it first or the response was lost.
	if err != nil {
		if m, loadErr := c.load(ctx); loadErr == nil {
			return m, nil
		}
	}
	return m, err
}

// columnsAfter returns the columns that the table has after a change. It fails unless the table can still take the
// change's files.
func (m *metadata) columnsAfter(change *lake.Change) ([]lake.Field, error) {
	now, err := m.snapshotAt(lake.At{})
	if err != nil {
		return nil, err
	}
	base := change.Base
	if base == nil {
		base = &lake.Snapshot{ID: now.ID, Folder: change.Folder, PartitionBy: change.PartitionBy}
	}
	if now.ID != base.ID {
		return nil, m.replaced()
	}
	columns, ok := change.ColumnsAfter(now)
	if !ok || !slices.Equal(now.PartitionBy, base.PartitionBy) || now.Folder != base.Folder {
		return nil, processor.Fatal("another writer has changed the columns, the partitioning or the folder of %s while the job ran: run the job again", m.name)
	}
	return columns, nil
}

// Commit implements lake.Committer.
//
// One request adds the snapshot and sets the writer's epoch. The request is conditional: the table's current
// snapshot must still be the one at which the epoch was read. So at most one request for an epoch succeeds, no
// matter how late it arrives. After any failure, the epoch in the table tells whether the commit succeeded.
func (c *inCatalog) Commit(ctx context.Context, change *lake.Change) error {
	if len(change.Remove) > 0 || change.Replaces != lake.ReplacesNothing {
		return processor.Fatal("Millrace only appends to Iceberg tables, and can't replace files in %s: write to a new table, or to a Delta table", c.name)
	}
	a := &appending{change: change, id: rand.Int64()}
	var previous *metadata
	var failure error
	for races, failures := 0, 0; ; {
		m, err := c.loadOrCreate(ctx, change)
		if err != nil {
			return err
		}
		if last, err := m.epochOf(change.Writer); err != nil || change.IsSettled(last) {
			return err
		}
		if previous != nil {
			// Decide whether the last attempt lost a race. The status alone is not enough, because catalogs return
			// different statuses for a stale request. So also check whether the table has changed.
			if m.LastSequence != previous.LastSequence || statusOf(failure) == http.StatusConflict {
				races++
			} else {
				failures++
			}
		}
		isRefused := errors.As(failure, new(*processor.Failure)) && failures > 0
		if isRefused || failures == maxFailures || races == maxRaces {
			return failure
		}
		if err := change.Confirm(ctx); err != nil {
			return err
		}
		request, err := a.prepare(ctx, reader{m, c.storage, c.places})
		if err != nil {
			return err
		}
		previous, failure = m, c.call(ctx, c.routes.Load().table, request, nil)
		if failure == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(rand.N(min(longestPause, 10*time.Millisecond<<min(races+3*failures, 10)))):
		}
	}
}
