# The micro-batch classic: 10,000 integers in 10 batches of one second each.
# The job starts after 5 seconds, and its output keeps the input's order.
#
#   batch_size       = data_size / num_batches         = 10,000 / 10 = 1,000
#   processing_speed = batch_size / processing_time    = 1,000 / 1 s
#   delay_time       = the time between two batches    : set its minimum with batch.delay
name: the micro-batch classic
source:
  range: {from: 0, to: 10000}
batch:
  batches: 10
start_after: 5s
stages:
  - name: a second of work
    command: sleep 1; cat
    command_options: {shell: true}
