package delta

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file defines the actions of which a Delta log consists, under the names that Delta's PROTOCOL.md gives them.
// Each commit is a file with one JSON action per line, and replaying all actions in order gives the table's state.

// action is a line of a commit, or a row of a checkpoint. Exactly one of its fields is set. The struct tags name
// both the JSON members and the Parquet columns. The structs include every field that a checkpoint must preserve,
// even if Millrace doesn't use it.
type action struct {
	CommitInfo     *commitInfo     `json:"commitInfo,omitzero"`
	Protocol       *protocol       `json:"protocol,omitzero"`
	Metadata       *tableMetadata  `json:"metaData,omitzero"`
	Txn            *txnAction      `json:"txn,omitzero"`
	DomainMetadata *domainMetadata `json:"domainMetadata,omitzero"`
	Sidecar        *sidecarAction  `json:"sidecar,omitzero"`
	Add            *addAction      `json:"add,omitzero"`
	Remove         *removeAction   `json:"remove,omitzero"`
}

// commitInfo says who made a commit. Writers may put any JSON there, so the fields take any type.
type commitInfo struct {
	InCommitTimestamp   any `json:"inCommitTimestamp,omitzero"`
	Timestamp           any `json:"timestamp"`
	Operation           any `json:"operation"`
	OperationParameters any `json:"operationParameters"`
	IsBlindAppend       any `json:"isBlindAppend"`
	EngineInfo          any `json:"engineInfo"`
}

// protocol states what a program must support to read the table, and to write to it.
type protocol struct {
	MinReaderVersion int32    `json:"minReaderVersion"`
	MinWriterVersion int32    `json:"minWriterVersion"`
	ReaderFeatures   []string `json:"readerFeatures,omitzero"`
	WriterFeatures   []string `json:"writerFeatures,omitzero"`
}

// tableMetadata holds the table's ID, schema and settings. A later action replaces an earlier one completely.
type tableMetadata struct {
	ID          string `json:"id"`
	Name        string `json:"name,omitzero"`
	Description string `json:"description,omitzero"`
	Format      struct {
		Provider string            `json:"provider"`
		Options  map[string]string `json:"options"`
	} `json:"format"`
	SchemaJSON       string            `json:"schemaString"`
	PartitionColumns []string          `json:"partitionColumns"`
	Configuration    map[string]string `json:"configuration"`
	CreatedAtMillis  *int64            `json:"createdTime,omitzero"`
}

// txnAction records a writer's progress.
type txnAction struct {
	WriterName      string `json:"appId"`
	Epoch           int64  `json:"version"`
	UpdatedAtMillis *int64 `json:"lastUpdated,omitzero"`
}

// domainMetadata holds the settings of a feature or an application.
type domainMetadata struct {
	Name          string `json:"domain"`
	Configuration string `json:"configuration"`
	IsRemoved     bool   `json:"removed"`
}

// sidecarAction names a file that holds some of a checkpoint's add and remove actions.
type sidecarAction struct {
	Path string `json:"path"`
}

// addAction adds a data file to the table.
type addAction struct {
	Path                    string             `json:"path"`
	PartitionValues         map[string]*string `json:"partitionValues"`
	Size                    int64              `json:"size"`
	ModifiedAtMillis        int64              `json:"modificationTime"`
	DataChange              *bool              `json:"dataChange"`
	StatsJSON               string             `json:"stats,omitzero"`
	ParsedStats             parsedStatsJSON    `json:"stats_parsed,omitzero"`
	Tags                    map[string]*string `json:"tags,omitzero"`
	DeletionVector          *deletionVector    `json:"deletionVector,omitzero"`
	BaseRowID               *int64             `json:"baseRowId,omitzero"`
	DefaultRowCommitVersion *int64             `json:"defaultRowCommitVersion,omitzero"`
	ClusteringProvider      string             `json:"clusteringProvider,omitzero"`
}

// parsedStatsJSON holds, as JSON, the statistics that a checkpoint stores as a struct.
type parsedStatsJSON string

// removeAction removes a data file from the table. Checkpoints keep it for a while, as a tombstone.
type removeAction struct {
	Path                    string             `json:"path"`
	DeletedAtMillis         *int64             `json:"deletionTimestamp,omitzero"`
	DataChange              *bool              `json:"dataChange"`
	HasExtendedMetadata     bool               `json:"extendedFileMetadata,omitzero"`
	PartitionValues         map[string]*string `json:"partitionValues,omitzero"`
	Size                    *int64             `json:"size,omitzero"`
	DeletionVector          *deletionVector    `json:"deletionVector,omitzero"`
	BaseRowID               *int64             `json:"baseRowId,omitzero"`
	DefaultRowCommitVersion *int64             `json:"defaultRowCommitVersion,omitzero"`
}

// isDataChange reports whether an add or remove action changes the table's rows, given the action's dataChange
// flag. The flag is false only for a compaction.
func isDataChange(dataChange *bool) bool { return dataChange == nil || *dataChange }

// commit is one version's JSON file.
type commit struct {
	version  int64
	actions  []action
	checksum uint64
	info     commitInfo
}

// parseActions reads a commit, or a checkpoint in JSON. It ignores unknown actions, as the protocol demands.
func parseActions(content []byte) (actions []action, _ error) {
	decoder := json.NewDecoder(bytes.NewReader(content))
	for n := 1; ; n++ {
		var a action
		switch err := decoder.Decode(&a); {
		case errors.Is(err, io.EOF) && n == 1:
			return nil, errors.New("it is empty")
		case errors.Is(err, io.EOF):
			return actions, nil
		case err != nil:
			return nil, fmt.Errorf("action %d: %w", n, err)
		case a.countNonNilFields() > 1:
			return nil, fmt.Errorf("line %d has several actions", n)
		case a.countNonNilFields() == 1:
			actions = append(actions, a)
		}
	}
}

// countNonNilFields returns the number of fields that are set.
func (a action) countNonNilFields() (n int) {
	for _, isSet := range []bool{
		a.CommitInfo != nil,
		a.Protocol != nil,
		a.Metadata != nil,
		a.Txn != nil,
		a.DomainMetadata != nil,
		a.Sidecar != nil,
		a.Add != nil,
		a.Remove != nil,
	} {
		if isSet {
			n++
		}
	}
	return n
}

// formatOperationSuffix returns the name of the commit's operation in parentheses, for appending to a message.
func (c *commit) formatOperationSuffix() string {
	if name, ok := c.info.Operation.(string); ok {
		return fmt.Sprintf(" (%.40s)", strings.Trim(fmt.Sprintf("%q", name), `"`))
	}
	return ""
}

// timeFromJSONMillis converts a field of a commitInfo to a time. It returns the zero time if the field is not a number.
func timeFromJSONMillis(field any) time.Time {
	if millis, ok := field.(float64); ok {
		return time.UnixMilli(int64(millis))
	}
	return time.Time{}
}

// resolveFileURI returns the file that a URI in the log names. It refuses a file outside the folder and the extra
// folders.
func resolveFileURI(folder, uri string, extraFolders ...string) (string, error) {
	path, err := url.PathUnescape(uri)
	if err != nil || strings.ContainsRune(path, 0) {
		return "", processor.Fatal("the log of the Delta table %s has the invalid path %.200q", folder, uri)
	}
	return lake.ResolveConfinedPath(folder, path, extraFolders...)
}

// canonicalFilePath returns a canonical spelling of a file's URI. A file outside the folder is not an error here,
// because a later commit may remove it.
func canonicalFilePath(folder, uri string) string {
	path, err := resolveFileURI(folder, uri)
	if outside, is := errors.AsType[lake.OutsideTableError](err); is {
		return outside.Path
	} else if err != nil {
		return uri
	}
	return path
}
