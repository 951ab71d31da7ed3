def low_ids(completion_ids, **kwargs):
    return [-sum(ids) / 1000 for ids in completion_ids]
