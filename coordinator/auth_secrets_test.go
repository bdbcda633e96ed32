package coordinator

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestSecrets_QueriesContainingThemAreRefused(t *testing.T) {
	sql := func(query string) *pb.Stage { return &pb.Stage{Processor: &pb.Stage_Sql{Sql: query}} }
	repeat := func(query, until string) *pb.Stage {
		round := &pb.Repeat{Stages: []*pb.Stage{sql(query)}, Until: until, MaxRounds: 1}
		return &pb.Stage{Name: "state", Processor: &pb.Stage_Repeat{Repeat: round}}
	}
	for _, query := range []string{ // the secret is "hush"
		"FROM 'https://h/a.csv?X-Amz-Date=1&X-Amz-Signature=hush'",
		"FROM input -- FROM 'az://c/a.csv?sv=1&sig=%2Bhush'",
		"FROM read_csv(['a.csv', 's3://id:1a/hush@b/a.csv'])",
		"FROM 's3://b/a.csv?s3_secret_access_key=hush'",
		"LOAD httpfs\nCREATE OR REPLACE SECRET \"my-s3\" (\n TYPE s3, SECRET 'hush')",
		"SET GLOBAL s3_secret_access_key TO 'hush'",
		"ATTACH IF NOT EXISTS 'dbname=a password = hush' AS p (TYPE postgres)",
		"ATTACH 'postgres://me:hush@h/d'",
		"ATTACH 'a.db' (ENCRYPTION_KEY 'hush')",
		"FROM postgres_scan('password=hush', 'public', 't')",
		"FROM input WHERE url LIKE 'https://%?token=%' OR url LIKE '%://%:%@%' OR line LIKE '%password=%'",
		"FROM input WHERE verb IN ('create secret', 'attach') AND password = ''",
		"SELECT 'https://h/reset?token=' || t, regexp_extract(url, '://(?:[^@]+@)?') FROM input",
		"FROM 'https://h:8080/me@x/a.csv?download=1'",
		"FROM input WHERE url = 'https:' || '//h/?token=abc'",
	} {
		for _, stage := range []*pb.Stage{sql(query), repeat(query, "SELECT true"), repeat("FROM input", query)} {
			spec := &pb.JobSpec{Source: &pb.Source{Files: []string{"/a.csv"}}, Stages: []*pb.Stage{stage}}
			err := checkSubmission(&pb.SubmitJobRequest{Spec: spec})
			if (err != nil) != strings.Contains(query, "hush") || err != nil && strings.Contains(err.Error(), "hush") {
				t.Errorf("%v: %v", stage, err)
			}
		}
	}
}
