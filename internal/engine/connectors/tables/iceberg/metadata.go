package iceberg

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/klauspost/compress/gzip"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// noSnapshot is the version of a table without snapshots.
	noSnapshot = -1
	// newestFormat is the last version of the specification that this package knows.
	newestFormat = 3
	// firstPartitionID is the ID of a table's first partition field.
	firstPartitionID = 1000
	// maxPathBytes limits a path in a table's metadata.
	maxPathBytes = 4096
	// mainBranch is the name of the branch that has the current snapshot.
	mainBranch = "main"
)

// metadata is a table's metadata file. The caller of parseMetadata fills in a few fields; after that, it is
// immutable.
type metadata struct {
	Format       int               `json:"format-version"`
	UUID         string            `json:"table-uuid"`
	Location     string            `json:"location"`
	LastSequence int64             `json:"last-sequence-number"`
	UpdatedMs    int64             `json:"last-updated-ms"`
	Schemas      []json.RawMessage `json:"schemas"` // kept raw, so that only the schema in use must be supported
	SchemaID     int               `json:"current-schema-id"`
	LastFieldID  int32             `json:"last-column-id"`
	Specs        []partitionSpec   `json:"partition-specs"`
	SpecID       int32             `json:"default-spec-id"`
	Properties   map[string]string `json:"properties"`
	Current      int64             `json:"current-snapshot-id"`
	Snapshots    []snapshot        `json:"snapshots"`
	History      []historyEntry    `json:"snapshot-log"`
	EarlierFiles []earlierFile     `json:"metadata-log"`
	Keys         []json.RawMessage `json:"encryption-keys"`
	Refs         map[string]ref    `json:"refs"`
	// In format version 1, these fields may replace the lists of schemas and partition specs.
	OnlySchema json.RawMessage  `json:"schema"`
	OnlySpec   []partitionField `json:"partition-spec"`

	name   string // the table's name, for error messages
	path   string // the metadata file's path, for error messages
	folder string // where the table is. It differs from Location if the table was copied or moved.
	hinted string // see lake.Snapshot.Hinted
	byID   map[int64]*snapshot
	specs  map[int32][]partitionField
}

// ref is a branch or a tag. The fields stay raw JSON, because a commit must also repeat unknown fields.
type ref map[string]json.RawMessage

// kind returns location.Branch or location.Tag, which are also Iceberg's words.
func (r ref) kind() string { return strings.ToLower(strings.Trim(string(r["type"]), `"`)) }

type snapshot struct {
	ID       int64             `json:"snapshot-id"`
	Parent   *int64            `json:"parent-snapshot-id,omitempty"`
	Sequence int64             `json:"sequence-number"`
	TimeMs   int64             `json:"timestamp-ms"`
	List     string            `json:"manifest-list"`
	Summary  map[string]string `json:"summary"`
	SchemaID *int              `json:"schema-id"`
}

type partitionSpec struct {
	ID     int32            `json:"spec-id"`
	Fields []partitionField `json:"fields"`
}

type partitionField struct {
	ID        int32  `json:"field-id"`
	Name      string `json:"name"`
	Source    int32  `json:"source-id"` // the field ID of a column
	Transform string `json:"transform"`
}

// historyEntry says when a snapshot became the current one.
type historyEntry struct {
	ID     int64 `json:"snapshot-id"`
	TimeMs int64 `json:"timestamp-ms"`
}

// earlierFile says when an earlier metadata file was written. A table usually lists the last 100.
type earlierFile struct {
	TimeMs int64 `json:"timestamp-ms"`
}

// parseMetadata reads a metadata file, which may be compressed.
func parseMetadata(path string, content []byte) (*metadata, error) {
	m := &metadata{Current: noSnapshot, name: path, path: path}
	err := decode(path, func() (err error) {
		if content, err = gunzip(content); err != nil {
			return err
		}
		return cmp.Or(json.Unmarshal(content, m), m.index())
	})
	switch {
	case m.Format > newestFormat:
		return nil, m.unsupported(fmt.Sprintf("format version %d", m.Format), "Millrace reads versions 1 to 3")
	case err != nil:
		return nil, err
	case len(m.Keys) > 0 || m.Properties["encryption.key-id"] != "":
		return nil, m.encrypted()
	}
	return m, nil
}

func gunzip(content []byte) ([]byte, error) {
	if !bytes.HasPrefix(content, []byte{0x1f, 0x8b}) {
		return content, nil
	}
	r, err := gzip.NewReader(bytes.NewReader(content))
	if err != nil {
		return nil, err
	}
	content, err = io.ReadAll(io.LimitReader(r, maxFileBytes+1))
	if len(content) > maxFileBytes {
		return nil, lake.Limitf("it expands to more than %d MiB", maxFileBytes>>20)
	}
	return content, err
}

// index validates the invariants that all users of the metadata rely on, and fills in the unexported fields.
func (m *metadata) index() error {
	m.folder = lake.Canonical(m.Location)
	if m.Format < 1 || m.Location == "" {
		return errors.New("it lacks format-version or location")
	}
	if len(m.Specs) == 0 {
		m.Specs = []partitionSpec{{Fields: m.OnlySpec}}
	}
	m.specs = map[int32][]partitionField{}
	for _, spec := range m.Specs {
		for i, f := range spec.Fields {
			spec.Fields[i].ID = cmp.Or(f.ID, firstPartitionID+int32(i)) // format version 1 may omit the ID
		}
		m.specs[spec.ID] = spec.Fields
	}
	m.byID = make(map[int64]*snapshot, len(m.Snapshots))
	for i, s := range m.Snapshots {
		if m.byID[s.ID] != nil || s.ID == noSnapshot {
			return fmt.Errorf("the snapshot ID %d is repeated or invalid", s.ID)
		}
		m.byID[s.ID] = &m.Snapshots[i]
	}
	if m.Current != noSnapshot && m.byID[m.Current] == nil {
		return fmt.Errorf("it lacks its current snapshot %d", m.Current)
	}
	return nil
}

// id returns the table's unique ID. Very old tables have no ID, so their location is used instead.
func (m *metadata) id() string { return cmp.Or(m.UUID, m.Location) }

// resolve returns the actual path of a file that the table refers to.
//
// A path below the table's recorded location, which may be relative, is mapped into the folder where the table was
// found. So a copy of a table reads its own files, and never the original's. The result is always inside that folder,
// or inside one of the reader's places.
func (r reader) resolve(path string) (string, error) {
	if len(path) > maxPathBytes {
		return "", overLimit(r.path, lake.Limitf("the table names a path of more than %d bytes", maxPathBytes), readWithSpark)
	}
	recorded := lake.Canonical(r.Location)
	if rest, isInside := location.Inside(recorded, lake.Canonical(path)); isInside {
		path = r.folder + "/" + rest
	} else if start, ok := strings.CutSuffix(r.folder, "/"+recorded); ok && !location.IsAbs(lake.Canonical(path)) {
		path = start + "/" + path // it starts where the relative location starts
	}
	return lake.Within(r.folder, path, r.places...)
}

// snapshotAt describes a snapshot. As in Spark, the current snapshot and a branch have the table's current columns. A
// snapshot that is chosen by ID, time or tag has the columns that it was written with.
func (m *metadata) snapshotAt(at lake.At) (*lake.Snapshot, error) {
	id, err := m.choose(at)
	if err != nil {
		return nil, err
	}
	schemaID := m.SchemaID
	timeMs := m.UpdatedMs
	if s := m.byID[id]; s != nil {
		timeMs = s.TimeMs
		isFixed := at.Version != nil || !at.Time.IsZero() || at.Tag != ""
		if s.SchemaID != nil && isFixed {
			schemaID = *s.SchemaID
		}
	}
	schema, err := m.schema(schemaID)
	if err != nil {
		return nil, err
	}
	found := &lake.Snapshot{ID: m.id(), Folder: m.folder, Version: id, Time: time.UnixMilli(timeMs).UTC(), Columns: schema.columns}
	found.IsOwn = m.Properties[lake.OwnProperty] == "true"
	found.LastFieldID = m.LastFieldID
	found.Hinted = m.hinted
	for _, f := range m.specs[m.SpecID] {
		switch c, isColumn := schema.column(f.Source); {
		case !isColumn, f.Transform == void:
		case f.Transform == identity:
			found.PartitionBy = append(found.PartitionBy, c.name)
		default:
			found.Computed = append(found.Computed, computed(c, f.Transform))
		}
	}
	return found, nil
}

// choose returns the ID of the snapshot that at selects. It looks up a time in the table's history, which accounts
// for rollbacks and branches.
func (m *metadata) choose(at lake.At) (int64, error) {
	id := m.Current
	switch {
	case at.Version != nil:
		id = *at.Version
	case at.Tag != "":
		return m.named(location.Tag, at.Tag)
	case at.Branch != "" && at.Branch != mainBranch:
		return m.named(location.Branch, at.Branch)
	case !at.Time.IsZero():
		id = noSnapshot
		for _, e := range m.History {
			if e.TimeMs <= at.Time.UnixMilli() {
				id = e.ID
			}
		}
		if id == noSnapshot {
			return 0, processor.Fatal("%s has no snapshot at or before %s%s", m.name, at.Time.UTC().Format(time.RFC3339Nano), m.oldest())
		}
	}
	if id != noSnapshot && m.byID[id] == nil {
		return 0, m.noSuchSnapshot(id)
	}
	return id, nil
}

// named returns the ID of the snapshot that a branch or a tag refers to.
func (m *metadata) named(kind, name string) (int64, error) {
	if m.Refs[name].kind() != kind {
		choices := []string{location.Branch + "=" + mainBranch}
		for _, other := range slices.Sorted(maps.Keys(m.Refs)) {
			if other != mainBranch {
				choices = append(choices, m.Refs[other].kind()+"="+other)
			}
		}
		return 0, processor.Fatal("%s has no %s %.100q: choose one of %.500q", m.name, kind, name, strings.Join(choices, ", "))
	}
	id, err := strconv.ParseInt(string(m.Refs[name]["snapshot-id"]), 10, 64)
	if err != nil || m.byID[id] == nil {
		return 0, damaged(m.path, fmt.Errorf("it lacks the snapshot of the %s %q", kind, name))
	}
	return id, nil
}

func (m *metadata) oldest() string {
	if len(m.History) == 0 {
		return ""
	}
	first := m.History[0]
	return fmt.Sprintf(": the oldest is %d, of %s", first.ID, time.UnixMilli(first.TimeMs).UTC().Format(time.RFC3339Nano))
}

func (m *metadata) noSuchSnapshot(id int64) error {
	return processor.Fatal("%s has no snapshot with the ID %d, or it has expired%s", m.name, id, m.oldest())
}

func (m *metadata) replaced() error {
	return processor.Fatal("%s was dropped and created again while the job ran: run the job again", m.name)
}

func (m *metadata) unsupported(feature, remedy string) error {
	return processor.Fatal("the Iceberg table %s has %s, which Millrace doesn't support: %s", m.name, feature, remedy)
}

func (m *metadata) encrypted() error {
	return m.unsupported("encryption", "read it with Spark")
}
