---
# Queries the queues directly, because the HTTP API is seconds behind. Retries for a minute while the count is low: a
# queue may have no leader yet, or a delayed message may be between two queues. Skips control queues, which expire,
# and the failed tasks, which do too.
- name: Count the messages of each queue
  ansible.builtin.command:
    argv:
      - "{{ service_home }}/bin/rabbitmqctl"
      - --quiet
      - eval
      - >-
        Count = fun(Queue) -> case catch rabbit_amqqueue:stat(Queue) of {ok, Messages, _} -> Messages; _ -> 0 end end,
        Stays = fun(Queue) -> amqqueue:is_durable(Queue)
        andalso element(4, amqqueue:get_name(Queue)) =/= <<"celery.failed">>
        andalso not lists:keymember(<<"x-expires">>, 1, amqqueue:get_arguments(Queue)) end,
        Poll = fun Again(Left) ->
        Found = [{Count(Queue), amqqueue:get_name(Queue)} || Queue <- rabbit_amqqueue:list(), Stays(Queue)],
        case lists:sum([Messages || {Messages, _} <- Found]) >= {{ rabbitmq_expected_messages }} orelse Left =:= 0 of
        true -> Found; false -> timer:sleep(5000), Again(Left - 1) end end,
        [io:format("~b ~ts~n", [Messages, Name]) || {Messages, {resource, _, queue, Name}} <- Poll(12)], ok.
  changed_when: false
  register: rabbitmq_message_counts
