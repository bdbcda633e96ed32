package textreader

import "testing"

func TestWidenTypes(t *testing.T) {
	for _, c := range [][3]string{
		{"BIGINT", "DOUBLE", "DOUBLE"},
		{"BIGINT", "UBIGINT", "HUGEINT"},
		{"HUGEINT", "DOUBLE", "DECIMAL(38,18)"},
		{"DOUBLE", "VARCHAR", "VARCHAR"},
		{"VARCHAR", "JSON", "JSON"},
		{"DATE", "TIMESTAMP", "TIMESTAMP"},
		{"TIMESTAMP", TimestampTZ, ""},
		{"DATE", "DOUBLE", ""},
		{"BIGINT[]", "DOUBLE[]", "DOUBLE[]"},
		{"BIGINT[]", "DOUBLE", ""},
		{"VARCHAR[]", "DOUBLE", ""},
		{"BIGINT[2]", "DOUBLE[3]", ""},
		{"MAP(VARCHAR, BIGINT)", "MAP(VARCHAR, DOUBLE)", "MAP(VARCHAR, DOUBLE)"},
		{`STRUCT(a DOUBLE, "b, c" DATE[])`, `STRUCT(a BIGINT, "b, c" TIMESTAMP[])`, `STRUCT(a DOUBLE, "b, c" TIMESTAMP[])`},
		{"STRUCT(a BIGINT)", "STRUCT(b BIGINT)", ""},
		{"STRUCT(a BIGINT)", "STRUCT(a BIGINT, b BIGINT)", ""},
		{"BIGINT", "DOUBLE) FROM read_text('/etc/passwd') --", ""},
		{"STRUCT(a BIGINT)", "STRUCT(a DOUBLE); DROP TABLE t; --)", ""},
	} {
		if ab, ba := WidenTypes(c[0], c[1]), WidenTypes(c[1], c[0]); ab != c[2] || ba != c[2] {
			t.Errorf("%s and %s widen to %q or %q, want %q", c[0], c[1], ab, ba, c[2])
		}
	}
}
