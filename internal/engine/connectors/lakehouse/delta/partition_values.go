package delta

import (
	"fmt"
	"math"
	"math/big"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file parses partition values, which the log stores as text. Writers spell the same value differently, such as
// 1.50 and 1.5, so each value is converted to one canonical spelling before partitions are compared. Both a missing
// value and the empty text mean NULL.

// These are time layouts that both Delta and DuckDB can parse.
const (
	timestampNTZLayout = "2006-01-02 15:04:05.000000"
	timestampUTCLayout = "2006-01-02T15:04:05.000000Z"
)

var (
	bitsByIntegerType   = map[string]int{"byte": 8, "short": 16, "integer": 32, "long": 64}
	decimalValuePattern = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^[-+]?\d{1,80}(\.\d{0,80})?([eE][-+]?\d\d?)?$`)
	})
)

// parsePartitionValues returns a file's partition values in the form of lake.DataFile.PartitionValues. Its error texts
// are meant to follow the words "the file X".
func (s *schema) parsePartitionValues(stored map[string]*string) (map[string]*string, error) {
	if len(s.partitionColumns) == 0 {
		return nil, nil
	}

	values := make(map[string]*string, len(s.partitionColumns))
	found := 0
	for _, c := range s.partitionColumns {
		text, ok := lookUpIgnoringCase(stored, c.physicalName)
		if ok {
			found++
		}
		if text == nil || *text == "" {
			values[c.name] = nil
		} else if value, ok := c.canonicalValue(*text); ok {
			values[c.name] = &value
		} else {
			return nil, fmt.Errorf("has the partition value %.200q for %.200q, which is no %s", *text, c.name, c.duckType())
		}
	}

	// Some writers omit NULL values, so a missing value alone is fine. But if the file also has a value under an
	// unknown name, that might be the missing value, so report an error.
	if found < len(s.partitionColumns) && found < len(stored) {
		return nil, fmt.Errorf("has partition values for other columns than %.200q", s.partitionBy)
	}
	return values, nil
}

// lookUpIgnoringCase finds a column's value. It prefers an exact match of the name, and otherwise ignores case.
func lookUpIgnoringCase(values map[string]*string, name string) (*string, bool) {
	if value, ok := values[name]; ok {
		return value, true
	}
	for key, value := range values {
		if sqlname.Equal(key, name) {
			return value, true
		}
	}
	return nil, false
}

// canonicalValue returns the canonical spelling of a value. DuckDB casts that spelling to the column's type without
// loss. Except for binary values, Delta spells partition values in the same way. The result is false if the text
// is not a value of the column's type.
func (c *primitiveColumn) canonicalValue(text string) (string, bool) {
	switch c.deltaType {
	case "string":
		return text, true
	case "binary":
		var escaped strings.Builder
		for _, b := range []byte(text) {
			fmt.Fprintf(&escaped, `\x%02X`, b)
		}
		return escaped.String(), true
	case "boolean":
		text = sqlname.FoldCase(text)
		return text, text == "true" || text == "false"
	case "float":
		return canonicalFloat(text, 32)
	case "double":
		return canonicalFloat(text, 64)
	case "decimal":
		return c.canonicalDecimal(text)
	case "date":
		_, err := time.Parse(time.DateOnly, text)
		return text, err == nil
	case "timestamp", "timestamp_ntz":
		at, ok := parseTime(text)
		return c.formatTime(at), ok
	}
	n, err := strconv.ParseInt(text, 10, bitsByIntegerType[c.deltaType])
	return strconv.FormatInt(n, 10), err == nil
}

func canonicalFloat(text string, bits int) (string, bool) {
	x, err := strconv.ParseFloat(text, bits)
	if math.IsInf(x, 1) {
		return "Infinity", err == nil
	} else if math.IsInf(x, -1) {
		return "-Infinity", err == nil
	}
	return strconv.FormatFloat(x, 'g', -1, bits), err == nil
}

// canonicalDecimal rounds a decimal to the column's scale. It fails if there are too many digits before the point.
func (c *primitiveColumn) canonicalDecimal(text string) (string, bool) {
	if !decimalValuePattern().MatchString(text) {
		return "", false
	}
	exact, ok := new(big.Rat).SetString(text)
	if !ok {
		return "", false
	}

	text = exact.FloatString(c.scale)
	whole, _, _ := strings.Cut(strings.TrimLeft(text, "-0"), ".")
	return text, len(whole) <= c.precision-c.scale
}

// parseTime parses a timestamp. A timestamp without a zone is taken as UTC, because the log doesn't record the
// writer's zone.
func parseTime(text string) (time.Time, bool) {
	// Normalize every form to RFC 3339. Trying several layouts would double the time to list a table.
	text = strings.Replace(text, " ", "T", 1)
	if len(text) == len(time.DateOnly) {
		text += "T00:00:00"
	}
	if zone := strings.LastIndexAny(text, "Z+-"); zone < len(time.DateOnly) {
		text += "Z"
	} else if len(text)-zone == len("+01") {
		text += ":00"
	}
	at, err := time.Parse(time.RFC3339, text)
	return at.UTC(), err == nil
}

func (c *primitiveColumn) formatTime(at time.Time) string {
	if c.deltaType == "timestamp" {
		return at.Format(timestampUTCLayout)
	}
	return at.Format(timestampNTZLayout)
}
