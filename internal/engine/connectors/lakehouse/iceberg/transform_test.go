package iceberg

import (
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	arrowmemory "github.com/apache/arrow-go/v18/arrow/memory"
	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

// partitionText returns the text of the partition of a value, which is spelled as Arrow parses it.
func partitionText(transform, duck string, of arrow.DataType, value string) (string, error) {
	builder := array.NewBuilder(arrowmemory.DefaultAllocator, of)
	builder.AppendNull()
	must.Do(builder.AppendValueFromString(value))
	texts, err := ComputePartitionValues(transform, duck, builder.NewArray())
	if err != nil {
		return "", err
	} else if texts.IsValid(0) {
		return "", fmt.Errorf("NULL has the partition %s", texts.ValueStr(0))
	}
	return texts.ValueStr(1), nil
}

func TestTransforms_MatchIcebergGo(t *testing.T) {
	times := "1970-01-01T00:00:00 1969-12-31T23:59:59.999999 1969-12-31T23:00:00 1969-12-01T00:00:00.000001 1969-01-01T00:00:00 " +
		"1900-02-28T12:30:00 2024-02-29T23:59:59.999999 2026-12-31T23:59:59"
	for _, c := range []struct {
		duck   string
		arrow  arrow.DataType
		ice    ice.Type
		values string
	}{
		{"INTEGER", arrow.PrimitiveTypes.Int32, ice.Int32Type{}, "0 1 -1 3 -3 -4 2147483647 -2147483646"},
		{"BIGINT", arrow.PrimitiveTypes.Int64, ice.Int64Type{}, "0 -1 -3 9223372036854775807 -9223372036854775806"},
		{"DECIMAL(9,2)", &arrow.Decimal128Type{Precision: 9, Scale: 2}, ice.DecimalTypeOf(9, 2), "0.00 -0.01 1.27 1.28 -1.28 -1.29 2.56 9999999.99"},
		{"DATE", arrow.FixedWidthTypes.Date32, ice.DateType{}, "1970-01-01 1969-12-31 1969-12-01 1969-01-01 1968-12-31 2024-02-29"},
		{"TIMESTAMP", &arrow.TimestampType{Unit: arrow.Microsecond}, ice.TimestampType{}, times},
		{timestampTZ, arrow.FixedWidthTypes.Timestamp_us, ice.TimestampTzType{}, strings.ReplaceAll(times, " ", "+05:30 ") + "-03:30"},
		{"VARCHAR", arrow.BinaryTypes.String, ice.StringType{}, "a abc abcd éééé 日本語です a😀😀😀"},
		{"UUID", arrow.BinaryTypes.String, ice.UUIDType{}, "f79c3e09-677c-4bbd-a479-3f349cb785e7 00000000-0000-0000-0000-000000000001"},
	} {
		for _, name := range []string{"year", "month", "day", "hour", "bucket[1000]", "truncate[3]"} {
			theirs := must.Get(ice.ParseTransform(name))
			if _, isValid := parseTransform(name, primitiveFromDuckType(c.duck)); !isValid {
				continue
			}
			for value := range strings.FieldsSeq(c.values) {
				want := theirs.Apply(ice.Optional[ice.Literal]{Valid: true, Val: must.Get(ice.StringLiteral(value).To(c.ice))}).Val
				text := want.String()
				if days, isDate := want.(ice.DateLiteral); isDate {
					text = fmt.Sprint(int32(days))
				}
				if got, err := partitionText(name, c.duck, c.arrow, value); got != text {
					t.Errorf("%s of the %s %s: got %q and %v, want %q", name, c.duck, value, got, err, text)
				}
			}
		}
	}
}

func TestTransforms_HandleEdgeValues(t *testing.T) {
	const hash = "bucket[2147483647]"
	for _, c := range []struct {
		transform, duck string
		of              arrow.DataType
		value, want     string
	}{
		// These two hashes are in Iceberg's specification, here without their sign bit.
		{hash, "TIME", arrow.FixedWidthTypes.Time64us, "22:31:08", fmt.Sprint(-662762989 & 0x7fffffff)},
		{hash, "BLOB", arrow.BinaryTypes.Binary, "AAECAw==", fmt.Sprint(-188683207 & 0x7fffffff)},
		{"truncate[2]", "BLOB", arrow.BinaryTypes.Binary, "AAECAw==", `\x00\x01`},
		{"month", "DATE", arrow.FixedWidthTypes.Date32, "0001-01-01", fmt.Sprint(-1969 * 12)},
		{"truncate[10]", "INTEGER", arrow.PrimitiveTypes.Int32, "-2147483648", "outside the range"},
		{"truncate[10]", "BIGINT", arrow.PrimitiveTypes.Int64, "-9223372036854775808", "outside the range"},
		{"truncate[50]", "DECIMAL(4,2)", &arrow.Decimal128Type{Precision: 4, Scale: 2}, "-99.99", "outside the range"},
		{"hour", "DATE", arrow.FixedWidthTypes.Date32, "2026-01-01", "doesn't take the type"},
		{"bucket[0]", "INTEGER", arrow.PrimitiveTypes.Int32, "1", "doesn't take the type"},
		{"bucket[4]", "DOUBLE", arrow.PrimitiveTypes.Float64, "1", "doesn't take the type"},
	} {
		if got, err := partitionText(c.transform, c.duck, c.of, c.value); got != c.want && (err == nil || !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s of the %s %s: got %q and %v, want %q", c.transform, c.duck, c.value, got, err, c.want)
		}
	}
}

// A commit refuses a file that was written for another partitioning. Merged manifests keep the computed values.
func testMergeKeepsTransforms(l catalogFixture) {
	must.OK(l, l.table.Commit(l.Context(), l.newChange("first", 0)))
	spec := jsonObject{"spec-id": 1, "fields": []jsonObject{
		{"source-id": 1, "field-id": 1001, "name": "b", "transform": "bucket[1]"},
		{"source-id": 1, "field-id": 1002, "name": "t", "transform": "truncate[10]"},
	}}
	l.applyUpdates(jsonObject{"action": "add-spec", "spec": spec}, jsonObject{"action": "set-default-spec", "spec-id": -1})
	base := must.Get(l.table.Snapshot(l.Context(), lake.SnapshotSelector{}))
	for epoch := range int64(minManifestsToMerge + 1) {
		change := l.newChange("w", epoch)
		change.BaseSnapshot = base
		change.AddedFiles[0].PartitionValues = map[string]*string{"p.bucket2": new("0"), "p.truncate10": new(fmt.Sprint(epoch / 10 * 10))}
		if epoch == 0 {
			wantError(l, l.table.Commit(l.Context(), change), "has changed the partitioning")
		}
		change.AddedFiles[0].PartitionValues["p.bucket1"] = new("0")
		must.OK(l, l.table.Commit(l.Context(), change))
	}
	const script = `print(len(t.current_snapshot().manifests(t.io)), [f.file.partition[1] for f in t.scan("p = 31").plan_files()])`
	if got := l.runPyIceberg(script); got != "3 [30, 30, 30]" {
		l.Errorf("pyiceberg finds %s", got)
	}
}
