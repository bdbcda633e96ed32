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
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file parses a table's metadata file, the JSON document at the root of an Iceberg table. It lists the table's
// schemas, partition specs and snapshots, and names the current one of each. The file also selects a snapshot by ID,
// time, branch or tag, and maps the paths in the metadata to the folder in which the table was found.

const (
	// noSnapshotID is the version of a table without snapshots.
	noSnapshotID = -1
	// maxFormatVersion is the last version of the specification that this package knows.
	maxFormatVersion = 3
	// firstPartitionFieldID is the ID of a table's first partition field.
	firstPartitionFieldID = 1000
	// maxPathBytes limits a path in a table's metadata.
	maxPathBytes = 4096
	// mainBranch is the name of the branch that has the current snapshot.
	mainBranch = "main"
)

// tableMetadata is a table's metadata file. The caller of parseMetadata fills in a few fields; after that, it is
// immutable.
type tableMetadata struct {
	FormatVersion      int                    `json:"format-version"`
	UUID               string                 `json:"table-uuid"`
	Location           string                 `json:"location"`
	LastSequenceNumber int64                  `json:"last-sequence-number"`
	UpdatedAtMillis    int64                  `json:"last-updated-ms"`
	Schemas            []json.RawMessage      `json:"schemas"` // kept raw, so that only the schema in use must be supported
	CurrentSchemaID    int                    `json:"current-schema-id"`
	LastFieldID        int32                  `json:"last-column-id"`
	PartitionSpecs     []partitionSpec        `json:"partition-specs"`
	DefaultSpecID      int32                  `json:"default-spec-id"`
	Properties         map[string]string      `json:"properties"`
	CurrentSnapshotID  int64                  `json:"current-snapshot-id"`
	Snapshots          []snapshot             `json:"snapshots"`
	SnapshotLog        []snapshotLogEntry     `json:"snapshot-log"`
	MetadataLog        []metadataLogEntry     `json:"metadata-log"`
	EncryptionKeys     []json.RawMessage      `json:"encryption-keys"`
	RefsByName         map[string]snapshotRef `json:"refs"`
	// In format version 1, these fields may replace the lists of schemas and partition specs.
	V1Schema        json.RawMessage  `json:"schema"`
	V1PartitionSpec []partitionField `json:"partition-spec"`

	tableName          string // the table's name, for error messages
	filePath           string // the metadata file's path, for error messages
	tableFolder        string // where the table is. It differs from Location if the table was copied or moved.
	hintedMetadataPath string // see lake.Snapshot.HintedMetadataPath
	snapshotsByID      map[int64]*snapshot
	partitionSpecsByID map[int32][]partitionField
}

// snapshotRef is a branch or a tag. The fields stay raw JSON, because a commit must also repeat unknown fields.
type snapshotRef map[string]json.RawMessage

// kind returns location.BranchParam or location.TagParam, which are also Iceberg's words.
func (r snapshotRef) kind() string { return strings.ToLower(strings.Trim(string(r["type"]), `"`)) }

// snapshot is one version of the table's rows.
type snapshot struct {
	ID               int64             `json:"snapshot-id"`
	ParentID         *int64            `json:"parent-snapshot-id,omitempty"`
	SequenceNumber   int64             `json:"sequence-number"`
	TimestampMillis  int64             `json:"timestamp-ms"`
	ManifestListPath string            `json:"manifest-list"`
	Summary          map[string]string `json:"summary"`
	SchemaID         *int              `json:"schema-id"`
}

// partitionSpec is one of the ways in which the table is, or used to be, partitioned.
type partitionSpec struct {
	ID     int32            `json:"spec-id"`
	Fields []partitionField `json:"fields"`
}

type partitionField struct {
	ID            int32  `json:"field-id"`
	Name          string `json:"name"`
	SourceFieldID int32  `json:"source-id"` // the field ID of a column
	Transform     string `json:"transform"`
}

// snapshotLogEntry says when a snapshot became the current one.
type snapshotLogEntry struct {
	SnapshotID      int64 `json:"snapshot-id"`
	TimestampMillis int64 `json:"timestamp-ms"`
}

// metadataLogEntry says when an earlier metadata file was written. A table usually lists the last 100.
type metadataLogEntry struct {
	TimestampMillis int64 `json:"timestamp-ms"`
}

// parseMetadata reads a metadata file, which may be compressed.
func parseMetadata(path string, content []byte) (*tableMetadata, error) {
	m := &tableMetadata{CurrentSnapshotID: noSnapshotID, tableName: path, filePath: path}
	err := decodeWithRecover(path, func() (err error) {
		if content, err = gunzipIfCompressed(content); err != nil {
			return err
		}
		return cmp.Or(json.Unmarshal(content, m), m.validateAndIndex())
	})

	// Check the version first, because a newer format may be the reason why parsing has failed.
	switch {
	case m.FormatVersion > maxFormatVersion:
		return nil, m.unsupportedError(fmt.Sprintf("format version %d", m.FormatVersion), "Millrace reads versions 1 to 3")
	case err != nil:
		return nil, err
	case len(m.EncryptionKeys) > 0 || m.Properties["encryption.key-id"] != "":
		return nil, m.encryptedTableError()
	}
	return m, nil
}

func gunzipIfCompressed(content []byte) ([]byte, error) {
	if !bytes.HasPrefix(content, []byte{0x1f, 0x8b}) {
		return content, nil
	}
	r, err := gzip.NewReader(bytes.NewReader(content))
	if err != nil {
		return nil, err
	}
	content, err = io.ReadAll(io.LimitReader(r, maxMetadataFileBytes+1))
	if len(content) > maxMetadataFileBytes {
		return nil, lake.LimitErrorf("it expands to more than %d MiB", maxMetadataFileBytes>>20)
	}
	return content, err
}

// validateAndIndex validates the invariants that all users of the metadata rely on, and fills in the unexported fields.
func (m *tableMetadata) validateAndIndex() error {
	m.tableFolder = lake.CanonicalPath(m.Location)
	if m.FormatVersion < 1 || m.Location == "" {
		return errors.New("it lacks format-version or location")
	}

	if len(m.PartitionSpecs) == 0 {
		m.PartitionSpecs = []partitionSpec{{Fields: m.V1PartitionSpec}}
	}
	m.partitionSpecsByID = map[int32][]partitionField{}
	for _, spec := range m.PartitionSpecs {
		for i, f := range spec.Fields {
			spec.Fields[i].ID = cmp.Or(f.ID, firstPartitionFieldID+int32(i)) // format version 1 may omit the ID
		}
		m.partitionSpecsByID[spec.ID] = spec.Fields
	}

	m.snapshotsByID = make(map[int64]*snapshot, len(m.Snapshots))
	for i, s := range m.Snapshots {
		if m.snapshotsByID[s.ID] != nil || s.ID == noSnapshotID {
			return fmt.Errorf("the snapshot ID %d is repeated or invalid", s.ID)
		}
		m.snapshotsByID[s.ID] = &m.Snapshots[i]
	}
	if m.CurrentSnapshotID != noSnapshotID && m.snapshotsByID[m.CurrentSnapshotID] == nil {
		return fmt.Errorf("it lacks its current snapshot %d", m.CurrentSnapshotID)
	}
	return nil
}

// tableID returns the table's unique ID. Very old tables have no ID, so their location is used instead.
func (m *tableMetadata) tableID() string { return cmp.Or(m.UUID, m.Location) }

// resolvePath returns the actual path of a file that the table refers to.
//
// A path below the table's recorded location, which may be relative, is mapped into the folder where the table was
// found. So a copy of a table reads its own files, and never the original's. The result is always inside that folder,
// or inside one of the reader's extra folders.
func (r manifestReader) resolvePath(path string) (string, error) {
	if len(path) > maxPathBytes {
		return "", limitExceededError(r.filePath, lake.LimitErrorf("the table names a path of more than %d bytes", maxPathBytes), useSparkAdvice)
	}

	recorded := lake.CanonicalPath(r.Location)
	if rest, isInside := location.RelativePath(recorded, lake.CanonicalPath(path)); isInside {
		path = r.tableFolder + "/" + rest
	} else if start, ok := strings.CutSuffix(r.tableFolder, "/"+recorded); ok && !location.IsAbs(lake.CanonicalPath(path)) {
		path = start + "/" + path // it starts where the relative location starts
	}
	return lake.ResolveConfinedPath(r.tableFolder, path, r.extraFolders...)
}

// snapshotAt describes a snapshot. As in Spark, the current snapshot and a branch have the table's current columns. A
// snapshot that is chosen by ID, time or tag has the columns that it was written with.
func (m *tableMetadata) snapshotAt(at lake.SnapshotSelector) (*lake.Snapshot, error) {
	id, err := m.selectSnapshotID(at)
	if err != nil {
		return nil, err
	}

	schemaID := m.CurrentSchemaID
	timeMs := m.UpdatedAtMillis
	if s := m.snapshotsByID[id]; s != nil {
		timeMs = s.TimestampMillis
		isFixed := at.Version != nil || !at.Time.IsZero() || at.Tag != ""
		if s.SchemaID != nil && isFixed {
			schemaID = *s.SchemaID
		}
	}
	schema, err := m.parseSchema(schemaID)
	if err != nil {
		return nil, err
	}

	found := &lake.Snapshot{
		TableID:             m.tableID(),
		Folder:              m.tableFolder,
		Version:             id,
		CommittedAt:         time.UnixMilli(timeMs).UTC(),
		Columns:             schema.columns,
		IsCreatedByMillrace: m.Properties[lake.CreatedByMillraceProperty] == "true",
		LastFieldID:         m.LastFieldID,
		HintedMetadataPath:  m.hintedMetadataPath,
	}
	for _, f := range m.partitionSpecsByID[m.DefaultSpecID] {
		switch c, isColumn := schema.columnByFieldID(f.SourceFieldID); {
		case !isColumn, f.Transform == voidTransform:
		case f.Transform == identityTransform:
			found.PartitionBy = append(found.PartitionBy, c.name)
		default:
			found.ComputedPartitions = append(found.ComputedPartitions, newComputedPartition(c, f.Transform))
		}
	}
	return found, nil
}

// selectSnapshotID returns the ID of the snapshot that at selects. It looks up a time in the table's history, which
// accounts for rollbacks and branches.
func (m *tableMetadata) selectSnapshotID(at lake.SnapshotSelector) (int64, error) {
	id := m.CurrentSnapshotID
	switch {
	case at.Version != nil:
		id = *at.Version
	case at.Tag != "":
		return m.resolveRef(location.TagParam, at.Tag)
	case at.Branch != "" && at.Branch != mainBranch:
		return m.resolveRef(location.BranchParam, at.Branch)
	case !at.Time.IsZero():
		id = noSnapshotID
		for _, e := range m.SnapshotLog {
			if e.TimestampMillis <= at.Time.UnixMilli() {
				id = e.SnapshotID
			}
		}
		if id == noSnapshotID {
			return 0, processor.Fatal("%s has no snapshot at or before %s%s", m.tableName, at.Time.UTC().Format(time.RFC3339Nano), m.formatOldestSnapshot())
		}
	}

	if id != noSnapshotID && m.snapshotsByID[id] == nil {
		return 0, m.noSuchSnapshotError(id)
	}
	return id, nil
}

// resolveRef returns the ID of the snapshot that a branch or a tag refers to.
func (m *tableMetadata) resolveRef(kind, name string) (int64, error) {
	if m.RefsByName[name].kind() != kind {
		choices := []string{location.BranchParam + "=" + mainBranch}
		for _, other := range slices.Sorted(maps.Keys(m.RefsByName)) {
			if other != mainBranch {
				choices = append(choices, m.RefsByName[other].kind()+"="+other)
			}
		}
		return 0, processor.Fatal("%s has no %s %.100q: choose one of %.500q", m.tableName, kind, name, strings.Join(choices, ", "))
	}

	id, err := strconv.ParseInt(string(m.RefsByName[name]["snapshot-id"]), 10, 64)
	if err != nil || m.snapshotsByID[id] == nil {
		return 0, corruptFileError(m.filePath, fmt.Errorf("it lacks the snapshot of the %s %q", kind, name))
	}
	return id, nil
}

func (m *tableMetadata) formatOldestSnapshot() string {
	if len(m.SnapshotLog) == 0 {
		return ""
	}
	first := m.SnapshotLog[0]
	return fmt.Sprintf(": the oldest is %d, of %s", first.SnapshotID, time.UnixMilli(first.TimestampMillis).UTC().Format(time.RFC3339Nano))
}

func (m *tableMetadata) noSuchSnapshotError(id int64) error {
	return processor.Fatal("%s has no snapshot with the ID %d, or it has expired%s", m.tableName, id, m.formatOldestSnapshot())
}

func (m *tableMetadata) tableReplacedError() error {
	return processor.Fatal("%s was dropped and created again while the job ran: run the job again", m.tableName)
}

func (m *tableMetadata) unsupportedError(feature, remedy string) error {
	return processor.Fatal("the Iceberg table %s has %s, which Millrace doesn't support: %s", m.tableName, feature, remedy)
}

func (m *tableMetadata) encryptedTableError() error {
	return m.unsupportedError("encryption", "read it with Spark")
}
