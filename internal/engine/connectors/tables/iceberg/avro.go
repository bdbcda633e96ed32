package iceberg

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"github.com/klauspost/compress/flate"
	"github.com/twmb/avro"
	"github.com/twmb/avro/ocf"

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
)

// The statuses of a manifest's entry.
const (
	existing = iota
	added
	deleted
)

// The kinds of content that a file can have. A manifest lists either data files, or delete files of both kinds.
const (
	dataContent = iota
	positionsContent
	equalityContent
)

// maxRecords limits the number of manifests in a list, and of files in a manifest. A limit on the file's size is
// not enough, because the file is compressed.
const maxRecords = 1 << 20

// manifest is one record of a manifest list. In format version 1, the record lacks the content field and the
// sequence numbers, and may lack the counts.
type manifest struct {
	Path         string           `avro:"manifest_path"`
	Length       int64            `avro:"manifest_length"`
	SpecID       int32            `avro:"partition_spec_id"`
	Content      int32            `avro:"content"`
	Sequence     int64            `avro:"sequence_number"`
	MinSequence  int64            `avro:"min_sequence_number"`
	Snapshot     *int64           `avro:"added_snapshot_id"`
	Added        *int32           `avro:"added_files_count"`
	Existing     *int32           `avro:"existing_files_count"`
	Deleted      *int32           `avro:"deleted_files_count"`
	AddedRows    *int64           `avro:"added_rows_count"`
	ExistingRows *int64           `avro:"existing_rows_count"`
	DeletedRows  *int64           `avro:"deleted_rows_count"`
	Partitions   *[]partitionSpan `avro:"partitions"`
	Key          []byte           `avro:"key_metadata"`
	// Spark used these field names before Iceberg 1.4.
	OldAdded    *int32 `avro:"added_data_files_count"`
	OldExisting *int32 `avro:"existing_data_files_count"`
	OldDeleted  *int32 `avro:"deleted_data_files_count"`
}

// partitionSpan is a range that contains all values of one partition field in a manifest.
type partitionSpan struct {
	HasNull bool    `avro:"contains_null"`
	HasNaN  *bool   `avro:"contains_nan"`
	Lower   *[]byte `avro:"lower_bound"`
	Upper   *[]byte `avro:"upper_bound"`
}

// entry is a record of a manifest. If it lacks a snapshot ID or sequence numbers, it inherits them from the
// manifest.
type entry struct {
	Status       int32    `avro:"status"`
	Snapshot     *int64   `avro:"snapshot_id"`
	Sequence     *int64   `avro:"sequence_number"`
	FileSequence *int64   `avro:"file_sequence_number"`
	File         dataFile `avro:"data_file"`
}

// dataFile describes a data file or a delete file.
type dataFile struct {
	Content   int32               `avro:"content"`
	Path      string              `avro:"file_path"`
	Format    string              `avro:"file_format"`
	Partition map[string]any      `avro:"partition"`
	Rows      *int64              `avro:"record_count"`
	Size      int64               `avro:"file_size_in_bytes"`
	Values    []statistic[int64]  `avro:"value_counts"`
	Nulls     []statistic[int64]  `avro:"null_value_counts"`
	NaNs      []statistic[int64]  `avro:"nan_value_counts"`
	Lower     []statistic[[]byte] `avro:"lower_bounds"`
	Upper     []statistic[[]byte] `avro:"upper_bounds"`
	Key       []byte              `avro:"key_metadata"`
	// Of is set if a delete file applies to just one data file, and names that file. A deletion vector always sets
	// it. The next fields then give the vector's position within the delete file.
	Of     string `avro:"referenced_data_file"`
	Offset *int64 `avro:"content_offset"`
	Length *int64 `avro:"content_size_in_bytes"`

	specID int32
	values []any // the values of Partition, in the order of the spec's fields
}

// statistic is a value that describes one column, identified by its field ID.
type statistic[T any] struct {
	ID    int32 `avro:"key"`
	Value T     `avro:"value"`
}

// readAvro reads an Avro file. It calls the function begin with the file's schema. Then it calls the second
// function for every record, and stops when that function returns false.
func readAvro[T any](content []byte, begin func(*avro.Schema) error, each func(*T) bool) error {
	options := []avro.SchemaOpt{avro.WithLaxNames(nil)}
	for _, raw := range []string{"date", "time-micros", "timestamp-micros", "timestamp-nanos", "decimal", "uuid"} {
		options = append(options, avro.CustomType{LogicalType: raw})
	}
	in, err := ocf.NewReader(
		bytes.NewReader(content),
		ocf.WithSchemaOpts(options...),
		ocf.WithDecodeOpts(avro.SkipUnknown()),
		ocf.WithCodec(newInflater()),
	)
	if err != nil {
		return err
	}
	defer in.Close()
	if err := begin(in.Schema()); err != nil {
		return err
	}
	for range maxRecords {
		record := new(T)
		if err := in.Decode(record); err == io.EOF {
			return nil
		} else if err != nil || !each(record) {
			return err
		}
	}
	return lake.Limitf("it has %d records or more", maxRecords)
}

// inflater is Avro's deflate codec, with one decoder for all blocks. pyiceberg writes one block per manifest
// entry, so creating a decoder for each block would take most of the time.
type inflater struct {
	ocf.Codec
	decoder io.Reader
}

func newInflater() inflater {
	return inflater{ocf.DeflateCodec(flate.DefaultCompression), flate.NewReader(nil)}
}

// DecompressBounded implements ocf.BoundedDecompressor.
func (c inflater) DecompressBounded(block []byte, limit int64) ([]byte, error) {
	if err := c.decoder.(flate.Resetter).Reset(bytes.NewReader(block), nil); err != nil {
		return nil, err
	}
	content, err := io.ReadAll(io.LimitReader(c.decoder, limit+1))
	if int64(len(content)) > limit {
		return nil, lake.Limitf("a block has more than %d bytes", limit)
	}
	return content, err
}

// partitionNames returns the names that a manifest's schema gives to the fields of a spec.
func partitionNames(schema *avro.Schema, spec []partitionField) (names []string, _ error) {
	fields := schema.Root().Fields
	for _, name := range []string{"data_file", "partition"} {
		outer := fields
		fields = nil
		for _, f := range outer {
			if f.Name == name {
				fields = f.Type.Fields
			}
		}
	}
	byID := map[string]string{}
	for _, f := range fields {
		byID[fmt.Sprint(f.Props["field-id"])] = f.Name
	}
	for _, f := range spec {
		name, has := byID[fmt.Sprint(f.ID)]
		if !has && f.Transform != void {
			return nil, fmt.Errorf("it lacks the partition field %q", f.Name)
		}
		names = append(names, name)
	}
	return names, nil
}

// writeAvro encodes records as an Avro file, and returns its content.
func writeAvro[T any](record object, header map[string]string, records []*T) ([]byte, error) {
	text, err := json.Marshal(record)
	if err != nil {
		return nil, err
	}
	schema, err := avro.Parse(string(text))
	if err != nil {
		return nil, err
	}
	metadata := map[string][]byte{"format-version": fmt.Append(nil, writtenFormat)}
	for key, value := range header {
		metadata[key] = []byte(value)
	}
	var content bytes.Buffer
	out, err := ocf.NewWriter(
		&content,
		schema,
		ocf.WithSchema(string(text)),
		ocf.WithMetadata(metadata),
		ocf.WithCodec(ocf.DeflateCodec(flate.BestSpeed)),
	)
	if err != nil {
		return nil, err
	}
	for _, r := range records {
		if err := out.Encode(r); err != nil {
			return nil, err
		}
	}
	err = out.Close()
	return content.Bytes(), err
}

func record(name string, fields ...object) object {
	return object{"type": "record", "name": name, "fields": append([]object{}, fields...)}
}

func required(id int32, name string, t any) object {
	return object{"field-id": id, "name": name, "type": t}
}

func optional(id int32, name string, t any) object {
	return object{"field-id": id, "name": name, "type": []any{"null", t}, "default": nil}
}

// listSchema returns the schema of a manifest list of version 2.
func listSchema() object {
	span := record("r508", required(509, "contains_null", "boolean"), optional(518, "contains_nan", "boolean"),
		optional(510, "lower_bound", "bytes"), optional(511, "upper_bound", "bytes"))
	return record("manifest_file",
		required(500, "manifest_path", "string"), required(501, "manifest_length", "long"), required(502, "partition_spec_id", "int"),
		required(517, "content", "int"), required(515, "sequence_number", "long"), required(516, "min_sequence_number", "long"),
		required(503, "added_snapshot_id", "long"),
		required(504, "added_files_count", "int"), required(505, "existing_files_count", "int"), required(506, "deleted_files_count", "int"),
		required(512, "added_rows_count", "long"), required(513, "existing_rows_count", "long"), required(514, "deleted_rows_count", "long"),
		optional(507, "partitions", object{"type": "array", "items": span, "element-id": 508}))
}

// manifestSchema returns the Avro schema of a manifest that lists data files, in format version 2. The argument
// holds the partition fields.
func manifestSchema(partition []object) object {
	statistics := func(id int32, name string, keyID int32, t string) object {
		pair := record(fmt.Sprintf("k%d_v%d", keyID, keyID+1), required(keyID, "key", "int"), required(keyID+1, "value", t))
		return optional(id, name, object{"type": "array", "logicalType": "map", "items": pair})
	}
	file := record("r2",
		required(134, "content", "int"), required(100, "file_path", "string"), required(101, "file_format", "string"),
		required(102, "partition", record("r102", partition...)), required(103, "record_count", "long"), required(104, "file_size_in_bytes", "long"),
		statistics(109, "value_counts", 119, "long"), statistics(110, "null_value_counts", 121, "long"), statistics(137, "nan_value_counts", 138, "long"),
		statistics(125, "lower_bounds", 126, "bytes"), statistics(128, "upper_bounds", 129, "bytes"))
	return record("manifest_entry", required(0, "status", "int"), optional(1, "snapshot_id", "long"),
		optional(3, "sequence_number", "long"), optional(4, "file_sequence_number", "long"), required(2, "data_file", file))
}

// avroType returns the Avro type for a partition field of type t with the given field ID.
func (t primitive) avroType(id int32) any {
	switch name := fmt.Sprint("fixed_", id); t.name {
	case "date":
		return object{"type": "int", "logicalType": "date"}
	case "time":
		return object{"type": "long", "logicalType": "time-micros"}
	case "timestamp", "timestamptz":
		return object{"type": "long", "logicalType": "timestamp-micros", "adjust-to-utc": t.name == "timestamptz"}
	case "decimal":
		return object{"type": "fixed", "name": name, "size": t.decimalBytes(), "logicalType": "decimal", "precision": t.precision, "scale": t.scale}
	case "uuid":
		return object{"type": "fixed", "name": name, "size": 16, "logicalType": "uuid"}
	case "binary":
		return "bytes"
	}
	return t.name
}

// avroName converts a name to a valid Avro name, in the same way as other Iceberg writers.
func avroName(name string) string {
	var valid strings.Builder
	for at, r := range name {
		switch isDigit := '0' <= r && r <= '9'; {
		case isDigit && at == 0:
			valid.WriteString("_" + string(r))
		case isDigit, r == '_', 'a' <= r|0x20 && r|0x20 <= 'z':
			valid.WriteRune(r)
		default:
			fmt.Fprintf(&valid, "_x%X", r)
		}
	}
	return valid.String()
}
