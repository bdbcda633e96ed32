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

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file defines the records of manifest lists and manifests, and reads and writes them as Avro files. The names and
// numeric field IDs in the schemas are fixed by Iceberg's specification, and other engines find the fields by those
// IDs.

// The statuses of a manifest's entry.
const (
	statusExisting = iota
	statusAdded
	statusDeleted
)

// The kinds of content that a file can have. A manifest lists either data files, or delete files of both kinds.
const (
	contentData = iota
	contentPositionDeletes
	contentEqualityDeletes
)

// maxAvroRecords limits the number of manifests in a list, and of files in a manifest. A limit on the file's size is
// not enough, because the file is compressed.
const maxAvroRecords = 1 << 20

// manifest is one record of a manifest list. In format version 1, the record lacks the content field and the
// sequence numbers, and may lack the counts.
type manifest struct {
	Path                  string              `avro:"manifest_path"`
	SizeBytes             int64               `avro:"manifest_length"`
	PartitionSpecID       int32               `avro:"partition_spec_id"`
	ContentKind           int32               `avro:"content"`
	SequenceNumber        int64               `avro:"sequence_number"`
	MinSequenceNumber     int64               `avro:"min_sequence_number"`
	AddedSnapshotID       *int64              `avro:"added_snapshot_id"`
	AddedFileCount        *int32              `avro:"added_files_count"`
	ExistingFileCount     *int32              `avro:"existing_files_count"`
	DeletedFileCount      *int32              `avro:"deleted_files_count"`
	AddedRowCount         *int64              `avro:"added_rows_count"`
	ExistingRowCount      *int64              `avro:"existing_rows_count"`
	DeletedRowCount       *int64              `avro:"deleted_rows_count"`
	PartitionSummaries    *[]partitionSummary `avro:"partitions"`
	EncryptionKeyMetadata []byte              `avro:"key_metadata"`
	// Spark used these field names before Iceberg 1.4.
	LegacyAddedFileCount    *int32 `avro:"added_data_files_count"`
	LegacyExistingFileCount *int32 `avro:"existing_data_files_count"`
	LegacyDeletedFileCount  *int32 `avro:"deleted_data_files_count"`
}

// partitionSummary is a range that contains all values of one partition field in a manifest.
type partitionSummary struct {
	HasNull    bool    `avro:"contains_null"`
	HasNaN     *bool   `avro:"contains_nan"`
	LowerBound *[]byte `avro:"lower_bound"`
	UpperBound *[]byte `avro:"upper_bound"`
}

// manifestEntry is a record of a manifest. If it lacks a snapshot ID or sequence numbers, it inherits them from the
// manifest.
type manifestEntry struct {
	Status             int32    `avro:"status"`
	SnapshotID         *int64   `avro:"snapshot_id"`
	DataSequenceNumber *int64   `avro:"sequence_number"`
	FileSequenceNumber *int64   `avro:"file_sequence_number"`
	File               dataFile `avro:"data_file"`
}

// dataFile describes a data file or a delete file.
type dataFile struct {
	ContentKind           int32                     `avro:"content"`
	Path                  string                    `avro:"file_path"`
	Format                string                    `avro:"file_format"`
	Partition             map[string]any            `avro:"partition"`
	RowCount              *int64                    `avro:"record_count"`
	SizeBytes             int64                     `avro:"file_size_in_bytes"`
	ValueCounts           []columnStatistic[int64]  `avro:"value_counts"`
	NullCounts            []columnStatistic[int64]  `avro:"null_value_counts"`
	NaNCounts             []columnStatistic[int64]  `avro:"nan_value_counts"`
	LowerBounds           []columnStatistic[[]byte] `avro:"lower_bounds"`
	UpperBounds           []columnStatistic[[]byte] `avro:"upper_bounds"`
	EncryptionKeyMetadata []byte                    `avro:"key_metadata"`
	// ReferencedDataFile is set if a delete file applies to just one data file, and names that file. A deletion vector
	// always sets it. The next fields then give the vector's position within the delete file.
	ReferencedDataFile   string `avro:"referenced_data_file"`
	DeletionVectorOffset *int64 `avro:"content_offset"`
	DeletionVectorBytes  *int64 `avro:"content_size_in_bytes"`

	partitionSpecID int32
	partitionValues []any // the values of Partition, in the order of the spec's fields
}

// columnStatistic is a value that describes one column, identified by its field ID.
type columnStatistic[T any] struct {
	FieldID int32 `avro:"key"`
	Value   T     `avro:"value"`
}

// readAvro reads an Avro file. It calls begin with the file's schema, and then calls each for every record, until that
// returns false. Values of logical types, such as dates, are left as the numbers or bytes that store them.
func readAvro[T any](content []byte, begin func(*avro.Schema) error, each func(*T) bool) error {
	options := []avro.SchemaOpt{avro.WithLaxNames(nil)}
	for _, raw := range []string{"date", "time-micros", "timestamp-micros", "timestamp-nanos", "decimal", "uuid"} {
		options = append(options, avro.CustomType{LogicalType: raw})
	}
	in, err := ocf.NewReader(
		bytes.NewReader(content),
		ocf.WithSchemaOpts(options...),
		ocf.WithDecodeOpts(avro.SkipUnknown()),
		ocf.WithCodec(newReusingDeflateCodec()),
	)
	if err != nil {
		return err
	}
	defer in.Close()

	if err := begin(in.Schema()); err != nil {
		return err
	}
	for range maxAvroRecords {
		record := new(T)
		if err := in.Decode(record); err == io.EOF {
			return nil
		} else if err != nil || !each(record) {
			return err
		}
	}
	return lake.LimitErrorf("it has %d records or more", maxAvroRecords)
}

// reusingDeflateCodec is Avro's deflate codec, with one decoder for all blocks. pyiceberg writes one block per manifest
// entry, so creating a decoder for each block would take most of the time.
type reusingDeflateCodec struct {
	ocf.Codec
	decoder io.Reader
}

func newReusingDeflateCodec() reusingDeflateCodec {
	return reusingDeflateCodec{ocf.DeflateCodec(flate.DefaultCompression), flate.NewReader(nil)}
}

// DecompressBounded implements ocf.BoundedDecompressor.
func (c reusingDeflateCodec) DecompressBounded(block []byte, limit int64) ([]byte, error) {
	if err := c.decoder.(flate.Resetter).Reset(bytes.NewReader(block), nil); err != nil {
		return nil, err
	}
	content, err := io.ReadAll(io.LimitReader(c.decoder, limit+1))
	if int64(len(content)) > limit {
		return nil, lake.LimitErrorf("a block has more than %d bytes", limit)
	}
	return content, err
}

// partitionFieldNames returns the names that a manifest's schema gives to the fields of a spec.
func partitionFieldNames(schema *avro.Schema, spec []partitionField) (names []string, _ error) {
	// Descend to the record data_file.partition.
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
		if !has && f.Transform != voidTransform {
			return nil, fmt.Errorf("it lacks the partition field %q", f.Name)
		}
		names = append(names, name)
	}
	return names, nil
}

// encodeAvroFile encodes records as an Avro file, and returns its content.
func encodeAvroFile[T any](record jsonObject, header map[string]string, records []*T) ([]byte, error) {
	text, err := json.Marshal(record)
	if err != nil {
		return nil, err
	}
	schema, err := avro.Parse(string(text))
	if err != nil {
		return nil, err
	}

	metadata := map[string][]byte{"format-version": fmt.Append(nil, writableFormatVersion)}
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

func avroRecord(name string, fields ...jsonObject) jsonObject {
	return jsonObject{"type": "record", "name": name, "fields": append([]jsonObject{}, fields...)}
}

func requiredAvroField(id int32, name string, t any) jsonObject {
	return jsonObject{"field-id": id, "name": name, "type": t}
}

func optionalAvroField(id int32, name string, t any) jsonObject {
	return jsonObject{"field-id": id, "name": name, "type": []any{"null", t}, "default": nil}
}

// manifestListSchema returns the schema of a manifest list of version 2.
func manifestListSchema() jsonObject {
	summary := avroRecord("r508", requiredAvroField(509, "contains_null", "boolean"), optionalAvroField(518, "contains_nan", "boolean"),
		optionalAvroField(510, "lower_bound", "bytes"), optionalAvroField(511, "upper_bound", "bytes"))
	return avroRecord("manifest_file",
		requiredAvroField(500, "manifest_path", "string"),
		requiredAvroField(501, "manifest_length", "long"),
		requiredAvroField(502, "partition_spec_id", "int"),
		requiredAvroField(517, "content", "int"),
		requiredAvroField(515, "sequence_number", "long"),
		requiredAvroField(516, "min_sequence_number", "long"),
		requiredAvroField(503, "added_snapshot_id", "long"),
		requiredAvroField(504, "added_files_count", "int"),
		requiredAvroField(505, "existing_files_count", "int"),
		requiredAvroField(506, "deleted_files_count", "int"),
		requiredAvroField(512, "added_rows_count", "long"),
		requiredAvroField(513, "existing_rows_count", "long"),
		requiredAvroField(514, "deleted_rows_count", "long"),
		optionalAvroField(507, "partitions", jsonObject{"type": "array", "items": summary, "element-id": 508}))
}

// manifestSchema returns the Avro schema of a manifest that lists data files, in format version 2. The argument
// holds the partition fields.
func manifestSchema(partition []jsonObject) jsonObject {
	statistics := func(id int32, name string, keyID int32, t string) jsonObject {
		pair := avroRecord(fmt.Sprintf("k%d_v%d", keyID, keyID+1), requiredAvroField(keyID, "key", "int"), requiredAvroField(keyID+1, "value", t))
		return optionalAvroField(id, name, jsonObject{"type": "array", "logicalType": "map", "items": pair})
	}
	file := avroRecord("r2",
		requiredAvroField(134, "content", "int"),
		requiredAvroField(100, "file_path", "string"),
		requiredAvroField(101, "file_format", "string"),
		requiredAvroField(102, "partition", avroRecord("r102", partition...)),
		requiredAvroField(103, "record_count", "long"),
		requiredAvroField(104, "file_size_in_bytes", "long"),
		statistics(109, "value_counts", 119, "long"),
		statistics(110, "null_value_counts", 121, "long"),
		statistics(137, "nan_value_counts", 138, "long"),
		statistics(125, "lower_bounds", 126, "bytes"),
		statistics(128, "upper_bounds", 129, "bytes"))
	return avroRecord("manifest_entry", requiredAvroField(0, "status", "int"), optionalAvroField(1, "snapshot_id", "long"),
		optionalAvroField(3, "sequence_number", "long"), optionalAvroField(4, "file_sequence_number", "long"),
		requiredAvroField(2, "data_file", file))
}

// avroType returns the Avro type for a partition field of type t with the given field ID.
func (t primitiveType) avroType(id int32) any {
	switch name := fmt.Sprint("fixed_", id); t.name {
	case "date":
		return jsonObject{"type": "int", "logicalType": "date"}
	case "time":
		return jsonObject{"type": "long", "logicalType": "time-micros"}
	case "timestamp", "timestamptz":
		return jsonObject{"type": "long", "logicalType": "timestamp-micros", "adjust-to-utc": t.name == "timestamptz"}
	case "decimal":
		return jsonObject{"type": "fixed", "name": name, "size": t.decimalSizeBytes(), "logicalType": "decimal", "precision": t.precision, "scale": t.scale}
	case "uuid":
		return jsonObject{"type": "fixed", "name": name, "size": 16, "logicalType": "uuid"}
	case "binary":
		return "bytes"
	}
	return t.name
}

// sanitizeAvroName converts a name to a valid Avro name, in the same way as other Iceberg writers.
func sanitizeAvroName(name string) string {
	var valid strings.Builder
	for at, r := range name {
		switch isDigit := '0' <= r && r <= '9'; {
		case isDigit && at == 0:
			valid.WriteString("_" + string(r))
		case isDigit, r == '_', 'a' <= r|0x20 && r|0x20 <= 'z': // r|0x20 is an ASCII letter's lower case
			valid.WriteRune(r)
		default:
			fmt.Fprintf(&valid, "_x%X", r)
		}
	}
	return valid.String()
}
