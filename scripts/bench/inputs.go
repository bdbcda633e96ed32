package main

import (
	"bufio"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/klauspost/compress/gzip"
)

// This file generates the benchmarks' inputs. Each function named ensure… returns a folder below the work directory,
// and fills it only if no earlier run has done so. The data is pseudo-random with fixed seeds, so results are
// comparable between runs and machines.

// The default sizes of the generated inputs. The flag -size multiplies them.
const (
	csvRowCount        = 24_000_000
	lineItemRowCount   = 6_000_000
	jsonInputBytes     = 500_000_000
	smallJSONFileCount = 20_000
	textInputBytes     = 1 << 30
	rareWordCount      = 3_450_000
	sha256LineCount    = 2_000_000
)

func (b *bench) scaledCount(n int) int { return max(int(float64(n)*b.sizeFactor), 1) }

// ensureScaledInput is like ensureInput, for an input whose size depends on the flag -size. Each size gets its own
// folder.
func (b *bench) ensureScaledInput(name string, fill func(folder string) error) (string, error) {
	return b.ensureInput(fmt.Sprintf("%s-%g", name, b.sizeFactor), fill)
}

// ensureInput generates an input folder by calling fill, unless the folder exists from an earlier run. It fills
// the folder under a temporary name, so that an incomplete folder is never reused.
func (b *bench) ensureInput(name string, fill func(folder string) error) (string, error) {
	folder := filepath.Join(b.workDir, name)
	if _, err := os.Stat(folder); !errors.Is(err, fs.ErrNotExist) {
		return folder, err
	}
	tempDir, err := os.MkdirTemp(b.workDir, name+"-")
	if err != nil {
		return "", err
	}
	if err := fill(tempDir); err != nil {
		return "", errors.Join(err, os.RemoveAll(tempDir))
	}
	return folder, os.Rename(tempDir, folder)
}

// writeFile writes a file, compressed if its name ends in .gz.
func writeFile(path string, fill func(w *bufio.Writer)) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	if filepath.Ext(path) == ".gz" {
		z := gzip.NewWriter(f)
		w := bufio.NewWriter(z)
		fill(w)
		return errors.Join(w.Flush(), z.Close(), f.Close())
	}

	w := bufio.NewWriterSize(f, 64<<10)
	fill(w)
	return errors.Join(w.Flush(), f.Close())
}

// ensureRandomFiles generates n files by calling fill for each. The random seed is fixed, so every run
// generates the same data.
func (b *bench) ensureRandomFiles(name string, n int, extension string, fill func(*bufio.Writer, *rand.Rand)) (string, error) {
	return b.ensureScaledInput(name, func(folder string) error {
		r := rand.New(rand.NewPCG(1, 1))
		for i := range n {
			if err := writeFile(filepath.Join(folder, fmt.Sprintf("%05d.%s", i, extension)), func(w *bufio.Writer) { fill(w, r) }); err != nil {
				return err
			}
		}
		return nil
	})
}

// csvGenerator returns a generator of CSV input in n files. Each text field is enclosed in the string quote. The
// records are the same for every n.
func csvGenerator(n int, extension, quote string) func(*bench) (string, error) {
	name := fmt.Sprint(extension, n)
	if quote != "" {
		name += "-quoted"
	}

	record := strings.ReplaceAll("'k%03d',%d,%d.%02d,2026-%02d-%02d,'note %x'\n", "'", quote)
	return func(b *bench) (string, error) {
		return b.ensureRandomFiles(name, n, extension, func(w *bufio.Writer, r *rand.Rand) {
			w.WriteString("key,amount,price,day,note\n")
			for range b.scaledCount(csvRowCount / n) {
				fmt.Fprintf(w, record, r.IntN(1000), r.IntN(100_000), r.IntN(500), r.IntN(100), 1+r.IntN(12), 1+r.IntN(28), r.Uint32())
			}
		})
	}
}

func (b *bench) ensureParquetFiles() (string, error) {
	csv, err := csvGenerator(16, "csv", "")(b)
	if err != nil {
		return "", err
	}

	return b.ensureScaledInput("parquet16", func(folder string) error {
		for i := range 16 {
			from := filepath.Join(csv, fmt.Sprintf("%05d.csv", i))
			to := filepath.Join(folder, fmt.Sprintf("part%02d.parquet", i))
			if err := b.exportQueryToFile(fmt.Sprintf("SELECT * FROM read_csv('%s')", from), to, ""); err != nil {
				return err
			}
		}
		return nil
	})
}

// ensureOrdersTable generates 5 million rows of Parquet, with columns of the common types. Some columns have few
// distinct values, some have many, and some have only unique values.
func (b *bench) ensureOrdersTable() (string, error) {
	const columns = `i AS id, (hash(i) % 100000)::INTEGER AS customer, 'shop-' || hash(i, 1) % 200 AS shop,
		'user' || hash(i, 2) % 15000 || '@example.com' AS email, hash(i, 3) % 100000 / 100 AS amount,
		(hash(i, 4) % 5000 / 100)::DECIMAL(12, 2) AS postage, (hash(i, 5) % 10)::BIGINT AS quantity,
		TIMESTAMP '2026-01-01' + to_seconds(i) AS ordered, CASE WHEN hash(i, 6) % 4 = 0 THEN md5(i::VARCHAR) END AS voucher`
	return b.ensureScaledInput("orders", func(folder string) error {
		_, err := b.generateParquetTable(folder, "orders", columns, b.scaledCount(5_000_000))
		return err
	})
}

// exportQueryToFile runs a query in DuckDB, and writes its result to a file.
func (b *bench) exportQueryToFile(query, to, options string) error {
	out, err := exec.Command(b.binaryPath("baseline"), "duckdb", fmt.Sprintf("COPY (%s) TO '%s' %s", query, to, options)).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// lineItemSelectSQL is a query that generates rows like those of the TPC-H table lineitem, one for each number i.
const lineItemSelectSQL = `SELECT i // 4 AS l_orderkey, hash(i) % 200000 AS l_partkey, hash(i, 1) % 10000 AS l_suppkey, i % 4 + 1 AS l_linenumber,
	(1 + hash(i, 2) % 50)::DECIMAL(15, 2) AS l_quantity, ((90000 + hash(i, 3) % 10000000) / 100)::DECIMAL(15, 2) AS l_extendedprice,
	(hash(i, 4) % 11 / 100)::DECIMAL(15, 2) AS l_discount, (hash(i, 5) % 9 / 100)::DECIMAL(15, 2) AS l_tax,
	'ANR'[1 + (hash(i, 6) % 3)::INT] AS l_returnflag, 'OF'[1 + (hash(i, 7) % 2)::INT] AS l_linestatus,
	DATE '1992-01-02' + (hash(i, 8) % 2526)::INT AS l_shipdate, l_shipdate + 30 AS l_commitdate, l_shipdate + 9 AS l_receiptdate,
	['DELIVER IN PERSON', 'COLLECT COD', 'NONE', 'TAKE BACK RETURN'][1 + (hash(i, 9) % 4)::INT] AS l_shipinstruct,
	['REG AIR', 'AIR', 'RAIL', 'SHIP', 'TRUCK', 'MAIL', 'FOB'][1 + (hash(i, 10) % 7)::INT] AS l_shipmode,
	'packages, of ' || hash(i, 11) AS l_comment FROM `

func (b *bench) ensureLineItemFiles() (string, error) {
	return b.ensureScaledInput("lineitem", func(folder string) error {
		each := b.scaledCount(lineItemRowCount / 16)
		for i := range 16 {
			rows := lineItemSelectSQL + fmt.Sprintf("range(%d, %d) numbers(i)", i*each, (i+1)*each)
			to := filepath.Join(folder, fmt.Sprintf("part%02d.csv", i))
			if err := b.exportQueryToFile(rows, to, "(FORCE_QUOTE (l_returnflag, l_linestatus, l_shipinstruct, l_shipmode, l_comment))"); err != nil {
				return err
			}
		}
		return nil
	})
}

var eventKinds = []string{"view", "click", "order", "return", "search"}

func (b *bench) ensureLargeJSONFile() (string, error) {
	const record = `{"id":%d,"time":"2026-%02d-%02dT%02d:%02d:00Z","kind":%q,"user":{"name":"u%d","new":%t},"amount":%d,"price":%d.%02d,"note":"note %x"}` + "\n"
	return b.ensureRandomFiles("jsonl", 1, "jsonl", func(w *bufio.Writer, r *rand.Rand) {
		for size := 0; size < b.scaledCount(jsonInputBytes); {
			n, _ := fmt.Fprintf(w, record, r.Uint32(), 1+r.IntN(12), 1+r.IntN(28), r.IntN(24), r.IntN(60),
				eventKinds[r.IntN(len(eventKinds))],
				r.IntN(10_000), r.IntN(2) == 0, r.IntN(100_000), r.IntN(500), r.IntN(100), r.Uint64())
			size += max(n, 1) // count at least 1, so that the loop ends even if writes fail
		}
	})
}

func (b *bench) ensureSmallJSONFiles() (string, error) {
	return b.ensureRandomFiles("smalljson", b.scaledCount(smallJSONFileCount), "jsonl", writeSmallJSONFile)
}

// writeSmallJSONFile writes 2 KB of JSON lines.
func writeSmallJSONFile(w *bufio.Writer, r *rand.Rand) {
	for range 32 {
		fmt.Fprintf(w, `{"id":%d,"kind":%q,"user":"u%d","value":%d.%02d}`+"\n",
			r.Uint32(), eventKinds[r.IntN(len(eventKinds))], r.IntN(10_000), r.IntN(1000), r.IntN(100))
	}
}

// ensureWordFiles generates files of words. As in natural language, a few words are frequent and most are
// rare.
func (b *bench) ensureWordFiles() (string, error) {
	return b.ensureRandomFiles("words", 16, "txt", func(w *bufio.Writer, r *rand.Rand) {
		frequent := rand.NewZipf(r, 1.1, 4, 50_000)
		for size := 0; size < b.scaledCount(textInputBytes/16); size++ {
			for range 10 {
				number := frequent.Uint64()
				if r.IntN(6) == 0 {
					number = 50_001 + r.Uint64N(uint64(b.scaledCount(rareWordCount)))
				}

				// Multiplying by a large odd number scrambles the words' order, and keeps them distinct.
				n, _ := w.WriteString("w" + strconv.FormatUint(number*2654435761%(1<<32), 36) + " ")
				size += n
			}
			w.WriteByte('\n')
		}
	})
}

func (b *bench) ensureHexLineFiles() (string, error) {
	return b.ensureRandomFiles("lines", 8, "txt", func(w *bufio.Writer, r *rand.Rand) {
		for range b.scaledCount(sha256LineCount / 8) {
			fmt.Fprintf(w, "%016x%016x%016x\n", r.Uint64(), r.Uint64(), r.Uint64())
		}
	})
}

func (b *bench) ensureSmallTextFiles() (string, error) {
	return b.ensureRandomFiles("texts", 200, "txt", func(w *bufio.Writer, r *rand.Rand) {
		for range b.scaledCount(100_000) {
			fmt.Fprintf(w, "%d ", r.IntN(10_000))
		}
		w.WriteByte('\n')
	})
}

func (b *bench) ensureOneRowCSV() (string, error) {
	return b.ensureInput("one", func(folder string) error {
		return os.WriteFile(filepath.Join(folder, "one.csv"), []byte("a,b\n1,2\n"), 0o644)
	})
}
