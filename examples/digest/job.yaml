# Holds each line for five seconds, then prints the most frequent lines of each batch.
#
#	tail -F /var/log/syslog | millrace run examples/digest/job.yaml
name: digest
source:
  stdin: true
  format: lines
start_after: 5s
follow:
  latency: 2s
stages:
  - command: sort | uniq -c | sort -rn | head -5
    command_options: {shell: true}
